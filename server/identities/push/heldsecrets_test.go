package push

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/secrets/secretcopy"
)

func (p *peer) hold(report *nodev1.HeldSecrets) {
	p.in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Secrets: report}}}
	synctest.Wait()
}

func (r *rig) wantHeld(when string, want ...string) {
	r.t.Helper()
	var got []string
	reports, _ := r.HeldSecrets("key", time.Time{})
	for _, x := range reports {
		text := "open"
		if x.EndedAt != nil {
			text = "ended"
		}
		for _, h := range x.Secrets.Held {
			text += " " + h.VersionId
		}
		got = append(got, text)
	}
	slices.Sort(got)
	if !slices.Equal(got, want) {
		r.t.Errorf("%s: the reports are %q, want %q", when, got, want)
	}
}

func TestHeldSecretsOutlastTheStream(t *testing.T) {
	withRig(t, func(_ *testing.T, r *rig) {
		agent := r.member.Node("n1").ID
		one := []*nodev1.HeldSecret{{Name: "key", VersionId: "one"}, {Name: "other", VersionId: "x"}}
		p := r.connect(agent)
		r.wantHeld("before a report")
		p.hold(&nodev1.HeldSecrets{Held: one})
		p.hold(nil)
		r.wantHeld("after a report", "open one")

		p.hangUp()
		time.Sleep(1000 * time.Hour)
		r.wantHeld("long after the stream", "ended one")

		p = r.connect(agent)
		p.hold(&nodev1.HeldSecrets{Starting: true})
		p.hangUp()
		r.wantHeld("after a start that failed", "ended", "ended one")

		p = r.connect(agent)
		p.hold(&nodev1.HeldSecrets{})
		p.hangUp()
		r.wantHeld("after a complete report", "ended")

		r.hasAgent = func(string) bool { return false }
		r.wantHeld("after the agent's eviction")
	})
}

func TestHeldSecretsAreBounded(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		report := &nodev1.HeldSecrets{}
		for i := range 2 * secretcopy.MaxHeldBytes >> 20 {
			huge := fmt.Sprint(i, strings.Repeat("x", 1<<20))
			report.Held = append(report.Held, &nodev1.HeldSecret{Name: "key", SpiffeId: huge})
		}
		r.connect(r.member.Node("n1").ID).hold(report)
		reports, _ := r.HeldSecrets("key", time.Time{})
		if got := reports[0].Secrets; !got.Truncated || len(got.Held) != 2 {
			t.Errorf("the member keeps %d items, truncated: %t, want 2 and true", len(got.Held), got.Truncated)
		}
	})
}
