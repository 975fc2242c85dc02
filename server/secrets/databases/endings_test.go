package databases

import (
	"slices"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/testing/oldtext"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn"
)

// expireOwner leaves an expired login that waits for its objects, in a database with room for one login.
func (w *world) expireOwner(engine string) (id string) {
	w.must(w.add("shop", "a:1", func(r *adminv1.AddDatabaseRequest) {
		r.Replace, r.Database.Engine, r.Database.TtlSeconds = true, engine, 60
		r.Database.MaxLogins, r.Database.MaxLoginsPerIdentity = 1, 1
	}))
	id = w.login("shop", "").Id
	w.servers["a:1"].owner = id
	w.lead()
	w.pass(10 * time.Minute)
	return id
}

func (w *world) hasRights(id string) bool {
	defer w.lock()()
	return w.servers["a:1"].logins[id]
}

func TestExpiredOwnerWaits(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		id := w.expireOwner(dblogin.PostgreSQL)
		if got := w.findings(); !w.hasRights(id) || !strings.Contains(got, id+" (it owns orders)") {
			t.Errorf("want a login with its rights, which check names: %s", got)
		}
		w.set(func() { oldtext.LeaseWaits.Check(t, w.state.Leases("")[0].Trouble) })
		w.login("shop", "")
		w.set(func() { w.servers["a:1"].owner = "" })
		w.pass(retryMost + time.Second)
		w.expect(1)
	})
}

func TestWithdrawalReachesAWaitingLogin(t *testing.T) {
	for name, c := range map[string]struct {
		act      func(w *world, id string)
		finished bool
	}{
		"entry":       {act: func(w *world, _ string) { w.set(func() { w.ids = nil }) }},
		"policy":      {act: func(w *world, _ string) { w.set(func() { w.denied = true }) }},
		"ban":         {act: func(w *world, _ string) { w.set(func() { w.banned = identity.ErrDenied }) }},
		"revocation":  {act: func(w *world, _ string) { w.set(func() { w.banned = revocation.ErrRevoked }) }},
		"pod":         {func(w *world, _ string) { w.PodGone("c", "p") }, true},
		"pod of SVID": {func(w *world, _ string) { w.set(func() { w.banned = authn.ErrPodGone }) }, true},
		"absent agent": {func(w *world, _ string) {
			w.must(w.ForgetAgents(w.t.Context(), []*identity.Agent{{ID: "a"}}))
			w.set(func() { w.banned = identity.RefusedAgentGone })
		}, true},
		"eviction": {act: func(w *world, _ string) {
			w.must(w.ForgetAgents(w.t.Context(), []*identity.Agent{{ID: "other"}}))
			w.set(func() { w.banned = identity.RefusedAgentGone })
		}},
		"release": {func(w *world, id string) {
			w.must(w.Release(w.t.Context(), grant("shop").Principal, "shop", id))
		}, true},
	} {
		for _, engine := range []string{dblogin.PostgreSQL, dblogin.MariaDB} {
			t.Run(name+"/"+engine, func(t *testing.T) {
				inWorld(t, func(t *testing.T, w *world) {
					w.cfg.CheckHolder = func(p authn.Principal, _ authn.Door) error {
						defer w.lock()()
						if p.AgentForgotten {
							return nil
						}
						return w.banned
					}
					id := w.expireOwner(engine)
					c.act(w, id)
					w.Reconsider()
					w.pass(time.Second)
					if want := c.finished && engine == dblogin.MariaDB; w.hasRights(id) != want {
						t.Errorf("the login has rights: %v, want %v", !want, want)
					}
					w.set(func() { w.denied = true })
					w.Reconsider()
					w.pass(time.Second)
					if got := w.findings(); w.hasRights(id) || !strings.Contains(got, "lost access") {
						t.Errorf("want a login without rights, which check names: %s", got)
					}
					_, err := w.DeleteDatabase(t.Context(), &adminv1.DeleteDatabaseRequest{Name: "shop"})
					w.must(err)
					w.pass(time.Second)
					w.expect(0)
				})
			})
		}
	}
}

func TestHandOverRunsOnlyWhileLoginsLive(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		expect := func(want bool, within time.Duration) {
			t.Helper()
			w.set(func() { w.servers["a:1"].handedOver = false })
			w.pass(within)
			defer w.lock()()
			if w.servers["a:1"].handedOver != want {
				t.Errorf("a handover within %v: %v, want %v", within, !want, want)
			}
		}
		w.lead()
		for range 2 {
			expect(false, time.Hour)
			w.login("shop", "")
			expect(true, handOverFirst+time.Second)
			w.pass(50 * time.Minute)
			expect(true, handOverMost)
			w.pass(time.Hour)
		}
		w.set(func() { w.servers["a:1"].readOnly = true })
		for range 2 {
			w.login("shop", "")
			expect(true, handOverMost)
			w.Reconsider()
			expect(false, 10*time.Minute)
		}
	})
}

func TestNewLeaderWithdrawsFirst(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		waiting := slices.Repeat([]*secret.Lease{{Ending: endExpired, Trouble: secret.LeaseWaits}}, sweepBatch)
		urgent := &secret.Lease{Ending: lostRevoked}
		if due, _ := (&sweeper{Service: w.Service}).choose(append(waiting, urgent)); due[0] != urgent {
			t.Error("a revoked login queues behind those that are locked already")
		}
	})
}
