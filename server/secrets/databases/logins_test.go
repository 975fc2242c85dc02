package databases

import (
	"slices"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// An upgrade replaces the file that exec runs from, so the next agent reports no path for it.
func TestLeaseOutlastsItsProgramsFile(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		g := grant("shop")
		g.Selectors = []identity.Selector{"unix:path:/usr/bin/countersign-agent", "unix:uid:1"}
		first, _, err := w.Login(t.Context(), g, "")
		w.must(err)
		for uid, want := range map[identity.Selector]bool{"unix:uid:1": true, "unix:uid:2": false} {
			g.Selectors = []identity.Selector{uid}
			if _, kept, err := w.Login(t.Context(), g, first.Id); err != nil || kept != want {
				t.Errorf("as %s the login is kept: %v, want %v (%v)", uid, kept, want, err)
			}
		}
	})
}

func TestSpentLoginsMakeRoom(t *testing.T) {
	for _, limit := range []int32{1, 2, 10} {
		inWorld(t, func(t *testing.T, w *world) {
			w.must(w.add("jobs", "b:1", func(r *adminv1.AddDatabaseRequest) {
				r.Database.MaxLogins, r.Database.MaxLoginsPerIdentity = 100, limit
			}))
			w.lead()
			g := grant("jobs")
			for job := 1; job <= 30; job++ {
				s, _, err := w.Login(t.Context(), g, "")
				w.must(err)
				g.Spent = append(g.Spent, s.Id)
				w.pass(time.Second)
				w.expect(min(job, int(limit+1)/2))
				if _, ok := w.state.Lease("jobs", s.Id); !ok {
					t.Fatalf("the login of job %d has ended", job)
				}
			}
		})
	}
}

func TestSpentLoginsOfOthersStay(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.lead()
		g := grant("shop")
		for range 3 {
			g.Spent = append(g.Spent, w.login("shop", "").Id)
		}
		g.Selectors = append(slices.Clone(g.Selectors), "unix:uid:2")
		_, _, err := w.Login(t.Context(), g, "")
		w.refused(err, identity.ErrExhausted, "max-logins-per-identity")
		w.pass(time.Second)
		w.expect(3)
	})
}
