package epoch

import (
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestAllStamped(t *testing.T) {
	now := time.Now()
	hour, week := now.Add(-time.Hour), now.AddDate(0, 0, -7)
	for name, c := range map[string]struct {
		installed time.Time
		epochs    []Epoch
		want      bool
	}{
		"installed today":        {hour, []Epoch{{Cause: First, At: hour.Add(time.Second)}}, true},
		"upgraded today":         {week, []Epoch{{Cause: First, At: hour}}, false},
		"upgraded by a restart":  {hour, []Epoch{{Cause: Restart, At: hour}}, false},
		"upgraded last week":     {week.Add(-time.Hour), []Epoch{{Cause: First, At: week}}, true},
		"without an agreed time": {week, []Epoch{{Cause: First}}, false},
		"at level 5":             {week, nil, false},
	} {
		keys := []identity.Authority{{Kind: identity.AuthorityJWT, NotBefore: c.installed.Add(-identity.Backdate)}}
		if got := (History{Epochs: c.epochs}).AllStamped(now, keys); got != c.want {
			t.Errorf("%s: AllStamped = %v, want %v", name, got, c.want)
		}
	}
}
