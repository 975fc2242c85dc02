package databases

import (
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/dblogin"
)

const (
	refusalWarning = "out of date and cannot be extended"
	lossWarning    = "lost its login"
)

// connectedClient returns the ID of a Vault client's renewable login that is 20 minutes old.
func (w *world) connectedClient() string {
	w.must(w.setMaxTTL(24 * time.Hour))
	id := w.clientLogin().Id
	w.pass(20 * time.Minute)
	return id
}

func (w *world) setDifference(d dblogin.Difference) {
	w.set(func() { w.servers["a:1"].difference = d })
}

func (w *world) wantFailing(want int) {
	w.t.Helper()
	if got := w.Renewals().CountFailing(); got != want {
		w.t.Errorf("%d databases count as failing, want %d", got, want)
	}
}

func TestVaultClientGetsTheGroupsSettings(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		id := w.connectedClient()
		w.setDifference(dblogin.OtherSettings)

		for _, wantWarning := range []bool{true, false} {
			l, err := w.Extend(t.Context(), grant("shop"), id)
			w.must(err)
			if left := time.Until(l.ExpiresAt); left != time.Hour {
				t.Errorf("the lease has %v left, want an hour", left)
			}
			if got := slices.Contains(l.Warnings, warnCopied); got != wantWarning {
				t.Errorf("the client is told %q, want a warning: %v", l.Warnings, wantWarning)
			}
			w.wantFailing(0)
			w.pass(20 * time.Minute)
		}
	})
}

func TestAgentReplacesALoginWithOtherSettings(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.must(w.setMaxTTL(24 * time.Hour))
		id, g := w.login("shop", "").Id, grant("shop")
		g.Extend = true
		w.setDifference(dblogin.OtherSettings)
		w.pass(40 * time.Minute)
		w.must(w.agentAsks(id)())
		w.wantFinding(false, "Vault client")

		w.pass(16 * time.Minute)
		if _, unchanged, err := w.Login(t.Context(), g, id); err != nil || unchanged {
			t.Errorf("unchanged = %v (%v), want a new login", unchanged, err)
		}
	})
}

func TestSettingsAreNotCopiedForADeniedClient(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		renew := w.clientRenews(w.connectedClient())
		w.setDifference(dblogin.OtherSettings)
		w.failStep("record", identity.ErrDenied)
		w.refused(renew(), identity.ErrDenied, "")
		if got := w.servers["a:1"].difference; got != dblogin.OtherSettings {
			t.Errorf("the login's difference is %q, want it unchanged", got)
		}
	})
}

func TestCrashWhileCopyingSettings(t *testing.T) {
	for _, applied := range []bool{false, true} {
		inWorld(t, func(t *testing.T, w *world) {
			id, db := w.connectedClient(), w.servers["a:1"]
			for n, crashed := 0, true; crashed; n++ {
				w.setDifference(dblogin.OtherSettings)
				before := db.extendedTo
				revive := w.crashAt(n, applied)
				_, _ = w.Extend(t.Context(), grant("shop"), id)
				crashed = revive()
				if db.extendedTo.After(before) && db.difference != dblogin.NoDifference {
					t.Fatalf("step %d: the login was extended with the old settings", n)
				}

				w.Service = New(w.cfg)
				w.pass(10 * time.Minute)
				w.must(w.clientRenews(id)())
				if db.difference != dblogin.NoDifference || time.Until(db.extendedTo) != time.Hour {
					t.Fatalf("step %d: the next renewal leaves the difference %q and %v, want none and an hour",
						n, db.difference, time.Until(db.extendedTo))
				}
				w.pass(10 * time.Minute)
			}
		})
	}
}

func TestRefusedRenewalIsReportedAtOnce(t *testing.T) {
	for reason, change := range map[dblogin.Difference]func(*world){
		dblogin.OtherRights:            func(w *world) { w.setDifference(dblogin.OtherRights) },
		dblogin.OtherDefaultPrivileges: func(w *world) { w.setDifference(dblogin.OtherDefaultPrivileges) },
		dblogin.OtherProtectedSetting("log_statement"): func(w *world) {
			w.setDifference(dblogin.OtherSettings)
			w.servers["a:1"].uncopyable = true
		},
		dblogin.Locked: func(w *world) { w.setAccount(dblogin.Account{Locked: true}) },
		otherTarget: func(w *world) {
			w.set(func() { w.servers["b:1"] = w.servers["a:1"] })
			w.replaceShop("b:1", nil)
		},
	} {
		inWorld(t, func(t *testing.T, w *world) {
			w.lead()
			id := w.connectedClient()
			change(w)
			l, err := w.Extend(t.Context(), grant("shop"), id)
			w.refused(err, identity.ErrPrecondition, string(reason))
			if left := time.Until(l.ExpiresAt); left != 40*time.Minute {
				t.Errorf("the lease has %v left, want 40 minutes", left)
			}
			w.wantFinding(true, "expires in 40 minutes")
			w.wantFinding(true, string(reason))
			w.wantFailing(0) // a client that can switch logins has time for that

			w.pass(21 * time.Minute)
			w.wantFailing(1)
			w.pass(20 * time.Minute)
			w.wantFinding(true, "has already expired")
			w.pass(24*time.Hour - 2*time.Minute)
			w.wantFinding(true, string(reason))
			w.wantFailing(1)
			w.pass(2 * time.Minute)
			w.wantFinding(false, "Vault client")
			w.wantFailing(0)
			w.expect(0)
		})
	}
}

func TestRefusalIsReportedUntilItsCauseEnds(t *testing.T) {
	const other = "spiffe://example.org/other"
	for name, c := range map[string]struct {
		then func(w *world, id string)
		ends bool
	}{
		"the change is undone, and another member extends the login": {func(w *world, id string) {
			w.setDifference(dblogin.NoDifference)
			_, err := New(w.cfg).Extend(w.t.Context(), grant("shop"), id)
			w.must(err)
		}, true},
		"the client revokes its lease": {func(w *world, id string) {
			w.must(w.Release(w.t.Context(), grant("shop").Principal, "shop", id))
		}, true},

		// Spring reads a new login after a refusal, but its pool keeps the old one. A second replica looks the same.
		"the client reads a new login": {func(w *world, _ string) { w.clientLogin() }, false},
		"another workload gets a login": {func(w *world, _ string) {
			g := grant("shop")
			g.ID, g.IDs = other, []string{other}
			_, _, err := w.Login(w.t.Context(), g, "")
			w.must(err)
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(_ *testing.T, w *world) {
				id := w.connectedClient()
				w.setDifference(dblogin.OtherRights)
				w.refused(w.clientRenews(id)(), identity.ErrPrecondition, "out of date")
				w.pass(time.Minute)
				c.then(w, id)
				w.wantFinding(!c.ends, refusalWarning)
			})
		})
	}
}

func TestChangeIsNotBlamedForTheMaxTTL(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		renew := w.clientRenews(w.login("shop", "").Id)
		w.replaceShop("b:1", nil)
		w.must(w.setMaxTTL(0))
		w.pass(20 * time.Minute)
		w.refused(renew(), identity.ErrPrecondition, "max_ttl")
		w.wantFinding(false, refusalWarning)
	})
}
