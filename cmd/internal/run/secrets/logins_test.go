package secrets

import (
	"testing"
	"time"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
)

func TestEnvironmentFollowsAnExtensionButNoReplacement(t *testing.T) {
	now := time.Now()
	login := func(id, text string, life time.Duration) *secretv1.Update {
		u := value("database/a", text)
		u.Secret.Id, u.Secret.ExpiresAt, u.Unchanged = id, api.TimeToWire(now.Add(life)), text == ""
		return u
	}
	for _, text := range []string{"one", ""} { // an agent that has restarted lacks the value
		s, updates, _, err := start(t, Flags{Env: []string{"database/a=A"}, OnChange: "exit"},
			login("first", "one", time.Hour))
		if err != nil {
			t.Fatalf("starting: %v", err)
		}
		updates <- login("first", text, 2*time.Hour)
		updates <- login("second", "two", 3*time.Hour)
		<-s.Stopping()
		_ = s.Close() // it reports the stop
		if l := s.leases["database/a"]; !l.expiry.Equal(now.Add(2*time.Hour)) || s.ends != l.ends {
			t.Errorf("the program's login ends after %v, want 2h", l.expiry.Sub(now))
		}
	}
}
