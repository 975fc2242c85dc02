package simulation

import (
	"slices"
	"strings"
	"testing"
	"time"
)

// directed holds the schedules for faults that a random search meets too seldom. Each runs on a healthy cluster, under
// all probes and invariants. A patch in testdata/reverted names one in its line "Schedule:".
var directed = map[string]struct {
	themes []string
	run    func(*world)
}{
	"block-a-denied-id":   {[]string{revocations}, blockDeniedID},
	"explain-blocks":      {[]string{revocations}, explainBlocks},
	"edit-out-of-a-scope": {[]string{scopes}, editOutOfScope},
	"hang-a-member":       {[]string{revocations}, hangMember},
	"narrow-a-scope":      {[]string{scopes}, narrowScope},
	"undo-as-a-team":      {[]string{revocations, scopes}, undoAsTeam},
	revokeAtASite:         {[]string{revocations}, func(w *world) { w.revokeAtHomeAndSite() }},
	"lose-a-revocation":   {[]string{revocations}, loseRevocation},
	loseTheAPIServer:      {nil, loseAPIServer},
	missNoWithdrawal:      {nil, missWithdrawals},
	editInAnOutage:        {nil, editInOutage},
	loseInAnOutage:        {nil, loseInOutage},
	"restart-and-change":  {nil, restartAndChange},
	"member-ahead":        {nil, withClockError(clockError{off: 35 * time.Second, lasts: time.Minute})},
	"node-corrected":      {nil, withClockError(clockError{node: true, off: 70 * time.Second, lasts: atOnce})},
}

func TestDirected(t *testing.T) {
	skipUnlessLong(t)
	withPods := []string{loseTheAPIServer, editInAnOutage, loseInAnOutage, missNoWithdrawal}
	for name, d := range directed {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := simulate(t, plan{
				Seed: 1, Latency: time.Millisecond, SnapshotAfter: 8192, Themes: d.themes, Favourite: ids[0],
				Directed: name, Site: name == revokeAtASite, Partner: name == editInAnOutage,
				Pods: slices.Contains(withPods, name),
			})
			if r.Failure != "" || r.Stalled != "" {
				t.Errorf("schedule %s: %s: %s%s\n\n%s", name, r.Invariant, r.Failure, r.Stalled,
					strings.Join(r.Events, "\n"))
			}
		})
	}
}
