package push

import (
	"fmt"
	"testing"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/server/calls/rpc"
)

func TestEachProcessOfAnAgentIsAParty(t *testing.T) {
	for name, c := range map[string]struct {
		instance   func(int) string
		now, later int
	}{
		"clones":         {func(i int) string { return fmt.Sprint(i) }, MaxSessions + 2, MaxSessions},
		"dead streams":   {func(int) string { return "one" }, 1, 1},
		"an older agent": {func(int) string { return "" }, 1, 1},
	} {
		now := time.Now()
		h := hubWithoutState(nil, func() time.Time { return now })
		for i := range MaxSessions + 2 {
			hello := &nodev1.Hello{Version: "v", Hostname: "host", Instance: c.instance(i)}
			if _, err := h.openSession(rpc.Caller{}, "agent", hello); err != nil {
				t.Fatal(err)
			}
		}
		first := len(h.Parties("", time.Hour, now))
		now = now.Add(displacedFor + 1)
		if second := len(h.Parties("", time.Hour, now)); first != c.now || second != c.later {
			t.Errorf("%s: %d parties and later %d, want %d and %d", name, first, second, c.now, c.later)
		}
	}
}
