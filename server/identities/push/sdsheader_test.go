package push

import (
	"math"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/server/checks"
)

func TestCheckReportsRecentCallsWithoutTheHeader(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		for name, age := range map[string]*uint32{
			"never": nil, "now": new(uint32(0)), "earlier": new(uint32(595)), "long-ago": new(uint32(math.MaxUint32)),
			"pod:main/n1/1": new(uint32(0)),
		} {
			ack := &nodev1.Ack{SecondsSinceMissingHeader: age}
			r.connect(name).in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Ack{Ack: ack}}
		}
		wantPlaces := func(want ...string) {
			t.Helper()
			synctest.Wait()
			var x checks.Report
			r.ExamineSDS(t.Context(), &x)
			var got []string
			for _, f := range x.Findings {
				got = append(got, f.Where)
			}
			if !slices.Equal(got, want) {
				t.Errorf("got findings about %q, want %q", got, want)
			}
		}
		wantPlaces("agent earlier", "agent now", "sidecar of pod:main/n1/1")
		time.Sleep(10 * time.Second)
		wantPlaces("agent now", "sidecar of pod:main/n1/1")
	})
}
