package agent

import (
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

func TestOutageKeepsTheDefaultID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, only, a := withSpare(t)
		c.grant("web", testGrant{entry: "e-web", id: web().id, ttl: 20 * time.Minute},
			testGrant{entry: "e-job", id: "spiffe://example.org/job", ttl: 10 * time.Minute},
			testGrant{entry: "e-admin", id: "spiffe://example.org/admin"})
		w := watchUpdates(t, a.Agent, caller("web"))
		wantSVIDs := func(u *identity.Update, n int) {
			t.Helper()
			if len(u.SVIDs) != n || u.SVIDs[0].ID.String() != web().id {
				t.Fatalf("got %d SVIDs with the default %s, want %d with %s", len(u.SVIDs), u.SVIDs[0].ID, n, web().id)
			}
		}
		wantSVIDs(w.next(), 3)
		only.stop()
		time.Sleep(11 * time.Minute)
		wantSVIDs(w.next(), 2)
		time.Sleep(10 * time.Minute)
		w.end(identity.ErrUnavailable)
		currentErr(t, a.Agent, caller("web"), identity.ErrUnavailable)
		c.memoryMember("b")
		idOf(t, a)
		wantSVIDs(current(t, a.Agent, caller("web")), 3)
	})
}
