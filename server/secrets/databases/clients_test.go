package databases

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/dblogin"
)

// clientLogin reads a login as the port for Vault's clients does.
func (w *world) clientLogin() *secretv1.Secret {
	w.t.Helper()
	g := grant("shop")
	g.Capped = true
	s, _, err := w.Login(w.t.Context(), g, "")
	w.must(err)
	return s
}

func (w *world) setAccount(a dblogin.Account) { w.set(func() { w.servers["a:1"].account = a }) }

// wantAfterRestart asks a member that remembers nothing.
func (w *world) wantAfterRestart(want bool, text string) {
	w.t.Helper()
	if got := (&world{Service: New(w.cfg), t: w.t}).findings(); strings.Contains(got, text) != want {
		w.t.Errorf("a restarted member finds %s, want %q among it: %v", got, text, want)
	}
}

// renewAsSpring renews a minute before the announced expiry, but at most every ten seconds. It returns false if it is
// told of ten seconds or less, on which Spring Cloud Vault gives up.
func (w *world) renewAsSpring(s *secretv1.Secret, until time.Time, isDown func() bool) bool {
	for announced := time.Until(s.RefreshAt.AsTime()); time.Now().Before(until); {
		w.pass(max(10*time.Second, announced-time.Minute))
		w.set(func() { w.servers["a:1"].down = isDown() })
		renewal, _ := w.Extend(w.t.Context(), grant("shop"), s.Id)
		if renewal == nil {
			return false
		}
		if time.Until(renewal.ExpiresAt) > time.Hour {
			w.t.Errorf("the lease lasts until %v, want at most a TTL", renewal.ExpiresAt)
		}
		if announced = time.Until(renewal.RenewBy); announced <= 10*time.Second {
			return false
		}
	}
	return true
}

func TestClientSurvivesAnOutageOfAThirdOfItsTerm(t *testing.T) {
	for begin := time.Duration(0); begin <= 80*time.Minute; begin += 13 * time.Minute {
		inWorld(t, func(t *testing.T, w *world) {
			w.must(w.setMaxTTL(24 * time.Hour))
			s, from := w.clientLogin(), time.Now().Add(begin)
			isDown := func() bool { return time.Since(from) >= 0 && time.Since(from) <= 20*time.Minute }
			if !w.renewAsSpring(s, from.Add(2*time.Hour), isDown) {
				t.Errorf("the client has lost its login in an outage that began after %v", begin)
			}
			w.wantFinding(false, "Vault client")
			w.wantFailing(0)
		})
	}
}

func TestLoginThatCannotBeExtendedHasNoReserve(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		if s := w.clientLogin(); !s.RefreshAt.AsTime().Equal(s.ExpiresAt.AsTime()) {
			t.Errorf("the announced expiry is %v, want %v", s.RefreshAt.AsTime(), s.ExpiresAt.AsTime())
		}
	})
}

func TestEarlyRenewalKeepsTheReserve(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.must(w.setMaxTTL(24 * time.Hour))
		g := grant("shop")
		g.Capped, g.Until = true, time.Now().Add(15*time.Minute)
		s, _, err := w.Login(t.Context(), g, "")
		w.must(err)

		// The token is not extended, so the reserve is released only when it is needed.
		for _, want := range []time.Duration{10 * time.Minute, 4 * time.Minute} {
			renewal, err := w.Extend(t.Context(), g, s.Id)
			w.refused(err, identity.ErrPrecondition, "cannot be extended further")
			if got := time.Until(renewal.RenewBy); got != want {
				t.Errorf("the client is told %v, want %v", got, want)
			}
			w.pass(11 * time.Minute)
		}
	})
}

// loseLoginInOutage returns the ID of a login that has expired while the database was down.
func (w *world) loseLoginInOutage() string {
	w.must(w.setMaxTTL(24 * time.Hour))
	w.lead()
	s := w.clientLogin()
	if w.renewAsSpring(s, time.Now().Add(2*time.Hour), func() bool { return true }) {
		w.t.Fatal("the client has kept its login, want it lost")
	}
	w.pass(time.Minute)
	w.set(func() { w.servers["a:1"].down = false })
	w.pass(time.Minute)
	return s.Id
}

func TestLossIsReportedWhateverOthersGet(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		id := w.loseLoginInOutage()
		for range 3 { // the limit for one identity, towards which the lost login must not count
			w.clientLogin()
		}
		w.pass(23 * time.Hour)
		w.wantFinding(true, "connection refused")
		w.wantFinding(false, "cannot be dropped")
		w.wantFailing(1)
		w.wantAfterRestart(true, lossWarning)
		w.set(func() {
			if _, exists := w.servers["a:1"].logins[id]; exists {
				t.Error("the lost login still exists in the database, want it dropped")
			}
		})
	})
}

func TestLossEndsWithItsHolder(t *testing.T) {
	for name, end := range map[string]func(*world, string){
		"the pod is deleted": func(w *world, _ string) { w.PodGone("c", "p") },
		"the client revokes the lease": func(w *world, id string) {
			w.must(w.Release(w.t.Context(), grant("shop").Principal, "shop", id))
		},
		"the database is deleted": func(w *world, _ string) {
			_, err := w.DeleteDatabase(w.t.Context(), &adminv1.DeleteDatabaseRequest{Name: "shop"})
			w.must(err)
		},
		"a day passes": func(w *world, _ string) { w.pass(24 * time.Hour) },
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				id := w.loseLoginInOutage()
				list, err := w.ListLeases(t.Context(), &adminv1.ListLeasesRequest{})
				w.must(err)
				if l := list.Leases[0]; l.State != "lost" || !strings.Contains(l.Trouble, "connection refused") {
					t.Errorf("the lease is listed as %v, want it lost, with the reason", l)
				}

				end(w, id)
				w.pass(time.Second)
				w.wantFinding(false, lossWarning)
				w.wantFailing(0)
				w.expect(0)
			})
		})
	}
}

func TestLostLeasesAreBounded(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		first, _ := w.state.Lease("shop", w.loseLoginInOutage())
		for range maxLost - 2 {
			another := *first
			another.ID, another.Revision = dblogin.NewID(), 0
			_, err := w.state.PutLease(t.Context(), another)
			w.must(err)
		}

		for _, wantKept := range []bool{true, false} {
			id := w.clientLogin().Id
			w.loseLogin(id)
			w.pass(time.Minute)
			if _, kept := w.state.Lease("shop", id); kept != wantKept {
				t.Errorf("the lost lease is kept: %t, want %t", kept, wantKept)
			}
		}
		w.wantFinding(true, lossWarning)
	})
}

func TestMissingLoginOfAClientIsReported(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		w.lead()
		w.loseLogin(w.clientLogin().Id)
		w.pass(time.Minute)
		w.wantAfterRestart(true, lossWarning)
	})
}

func TestOrdinaryExpiryIsNoLoss(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		w.lead()
		w.connectedClient()
		w.pass(41 * time.Minute)
		w.wantFinding(false, lossWarning)
		w.expect(0)
	})
}

func TestRefusalSurvivesARestart(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		renew := w.clientRenews(w.connectedClient())
		w.setDifference(dblogin.OtherRights)
		w.refused(renew(), identity.ErrPrecondition, "out of date")
		w.wantAfterRestart(true, refusalWarning)
	})
}

func TestExistingLeaseGainsItsDetailsAtTheNextRenewal(t *testing.T) {
	for _, age := range []time.Duration{time.Second, 40 * time.Minute} { // too early for an extension, and due
		inWorld(t, func(t *testing.T, w *world) {
			w.must(w.setMaxTTL(24 * time.Hour))
			id := w.clientLogin().Id
			stored, _ := w.state.Lease("shop", id)
			earlier := *stored
			earlier.RenewOnly = false // as below feature level 10
			_, err := w.state.PutLease(t.Context(), earlier)
			w.must(err)

			w.pass(age)
			w.must(w.clientRenews(id)())
			if l, _ := w.state.Lease("shop", id); !l.RenewOnly {
				t.Errorf("after %v the lease is %+v, want it marked as a Vault client's", age, l)
			}
		})
	}
}

func TestPostponedRenewal(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.lead()
		id, outage := w.connectedClient(), errors.New("the API server is down")
		postpone := func(who Unverified) error {
			l, err := w.Postpone(t.Context(), who, "shop", id, outage)
			if err == nil && time.Until(l.ExpiresAt) != 40*time.Minute {
				t.Errorf("the lease has %v left, want 40 minutes", time.Until(l.ExpiresAt))
			}
			return err
		}
		holder := Unverified{ID: web, PodUID: "p", Limit: time.Now().Add(24 * time.Hour)}
		w.refused(postpone(Unverified{ID: web, PodUID: "q"}), identity.ErrDenied, "another workload")
		w.refused(postpone(Unverified{ID: web}), identity.ErrDenied, "another workload")
		w.must(postpone(holder))
		w.pass(0)

		w.set(func() { w.denied = true })
		w.refused(postpone(holder), identity.ErrDenied, "no longer")
		w.set(func() { w.denied = false })

		w.pass(41 * time.Minute)
		w.refused(postpone(holder), identity.ErrNotFound, "no such lease")
		w.wantAfterRestart(true, outage.Error())
	})
}

func TestOutageIsNotBlamedForALimit(t *testing.T) {
	for name, c := range map[string]struct{ maxTTL, tokenLife time.Duration }{
		"the maximum age": {0, 24 * time.Hour}, "the token": {24 * time.Hour, time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				w.must(w.setMaxTTL(c.maxTTL))
				w.lead()
				id, holder := w.clientLogin().Id, Unverified{ID: web, PodUID: "p", Limit: time.Now().Add(c.tokenLife)}
				w.pass(50 * time.Minute)
				_, err := w.Postpone(t.Context(), holder, "shop", id, errors.New("there is no leader"))
				w.must(err)

				w.pass(11 * time.Minute)
				w.wantFinding(false, lossWarning)
				w.wantFailing(0)
				w.expect(0)
			})
		})
	}
}

func TestRecreatedRole(t *testing.T) {
	const warning = "were created again"
	inWorld(t, func(t *testing.T, w *world) {
		w.must(w.setMaxTTL(24 * time.Hour))
		w.setAccount(dblogin.Account{OID: "1"})
		ofAgent, ofClient := w.login("shop", "").Id, w.clientLogin().Id
		w.wantFinding(false, warning)
		w.setAccount(dblogin.Account{OID: "2"})
		w.wantFinding(true, "2 logins "+warning)

		w.pass(56 * time.Minute)
		g := grant("shop")
		g.Extend = true
		if _, unchanged, err := w.Login(t.Context(), g, ofAgent); err != nil || unchanged {
			t.Errorf("the agent's login is unchanged: %v (%v), want a new one", unchanged, err)
		}
		renewal, err := w.Extend(t.Context(), grant("shop"), ofClient)
		w.must(err)
		if time.Until(renewal.ExpiresAt) != time.Hour || !slices.Contains(renewal.Warnings, warnRecreated) {
			t.Errorf("the client's renewal is %+v, want another hour and a warning", renewal)
		}
		w.wantFinding(true, "1 login "+warning)
	})
}

func TestLockedLoginIsReportedAndReplaced(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.must(w.setMaxTTL(24 * time.Hour))
		id, g := w.login("shop", "").Id, grant("shop")
		g.Extend = true
		w.wantFinding(false, "NOLOGIN")
		w.setAccount(dblogin.Account{Locked: true})
		w.wantFinding(true, "NOLOGIN")
		w.pass(56 * time.Minute)
		if _, unchanged, err := w.Login(t.Context(), g, id); err != nil || unchanged {
			t.Errorf("the login is unchanged: %v (%v), want a new one", unchanged, err)
		}
	})
}
