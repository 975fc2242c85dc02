package databases

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
)

func TestReplacement(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.lead()
		first := w.login("shop", "")
		w.pass(39 * time.Minute)
		if s, unchanged, _ := w.Login(t.Context(), grant("shop"), first.Id); !unchanged || s.Value != nil {
			t.Error("a young login was replaced")
		}
		stranger := grant("shop")
		stranger.Selectors = []identity.Selector{"agent:id:other"}
		if w.current(stranger, first.Id) != nil {
			t.Error("another workload holds the lease")
		}
		w.pass(16 * time.Minute)
		for range 10 { // the answers are lost
			w.login("shop", first.Id)
			w.pass(time.Second)
		}
		w.expect(1 + maxSuccessors)
		w.pass(20 * time.Minute)
		w.expect(maxSuccessors)
	})
}

func TestLimits(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		first := w.login("shop", "")
		w.login("shop", "")
		w.login("shop", "")
		g := grant("shop")
		_, _, err := w.Login(t.Context(), g, "")
		w.refused(err, identity.ErrExhausted, "--max-logins-per-identity is 3")

		g.ID, g.Selectors, g.Until = web+"2", nil, time.Now().Add(time.Minute)
		s, _, err := w.Login(t.Context(), g, "")
		if w.must(err); !s.ExpiresAt.AsTime().Equal(g.Until) {
			t.Errorf("a login outlasts the SVID: %v", s.ExpiresAt.AsTime())
		}
		_, _, err = w.Login(t.Context(), g, "")
		w.refused(err, identity.ErrExhausted, "--max-logins is 4")
		w.pass(55 * time.Minute)
		w.login("shop", first.Id)
	})
}

func TestLoginOfAPodEndsWithItsVaultToken(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.lead()
		g := grant("shop")
		g.Until = time.Now().Add(time.Minute)
		for _, g.Capped = range []bool{false, true} {
			s, _, err := w.Login(t.Context(), g, "")
			if w.must(err); s.ExpiresAt.AsTime().Equal(g.Until) != g.Capped {
				t.Errorf("capped %v: the login ends at %v", g.Capped, s.ExpiresAt.AsTime())
			}
		}
		w.pass(2 * time.Minute)
		w.expect(1)
	})
}

func TestLeaderEndsLeases(t *testing.T) {
	for name, end := range map[string]func(w *world){
		"entry":  func(w *world) { w.ids = nil; w.Apply([]identity.Change{{OldEntry: &identity.Entry{}}}) },
		"policy": func(w *world) { w.denied = true; w.Apply([]identity.Change{{SecretPolicy: "/"}}) },
		"agent":  func(w *world) { w.banned = identity.ErrDenied; w.Apply([]identity.Change{{AgentGone: true}}) },
		"pod":    func(w *world) { w.PodGone("c", "p") },
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				w.login("shop", "")
				w.lead()
				w.PodGone("other", "p")
				w.Reconsider()
				w.pass(time.Minute)
				w.expect(1)
				w.set(func() { end(w) })
				w.pass(time.Second)
				if w.expect(0); (w.askAgain == "database/shop") != (name == "entry" || name == "policy") {
					t.Errorf("watchers were told %q", w.askAgain)
				}
			})
		})
	}
}

func TestPodEndedBeforeThisLeader(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.login("shop", "")
		w.podEnded = true
		w.lead()
		w.expect(0)
	})
}

func TestWrongClock(t *testing.T) {
	for _, skew := range []time.Duration{48 * time.Hour, -48 * time.Hour} {
		inWorld(t, func(t *testing.T, w *world) {
			w.login("shop", "")
			w.skew, w.doubt = skew, errors.New("outvoted")
			w.lead()
			w.pass(59 * time.Minute)
			w.expect(1)
			w.pass(2 * time.Minute)
			w.expect(0)
		})
	}
	inWorld(t, func(t *testing.T, w *world) { // the jump was a correction
		w.login("shop", "")
		w.lead()
		w.set(func() { w.skew = 2 * time.Hour })
		w.Reconsider()
		w.pass(time.Second)
		w.expect(0)
	})
}

func TestCrashLeavesNoOrphan(t *testing.T) {
	for _, applied := range []bool{false, true} {
		inWorld(t, func(t *testing.T, w *world) {
			w.must(w.add("shop", "a:1", func(r *adminv1.AddDatabaseRequest) {
				r.Replace, r.Database.TtlSeconds = true, 600
			}))
			w.lead()
			for n := 0; ; n++ {
				revive := w.crashAt(n, applied)
				s, _, err := w.Login(t.Context(), grant("shop"), "")
				if !revive() {
					break
				}
				if s != nil || !errors.Is(err, identity.ErrUnavailable) {
					t.Fatalf("step %d: %v", n, err)
				}
				w.pass(abandonedAfter + time.Second)
				if leases := w.state.Leases(""); len(leases) == 1 && leases[0].Made {
					w.pass(10 * time.Minute) // only the answer to the confirmation was lost
				}
				w.expect(0)
			}
			w.expect(1)
		})
	}
}

func TestMarkedLeaseIsNotHandedOut(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.fault = func(step string) (_, _ error) {
			if step == "create" {
				w.must(w.end(t.Context(), w.state.Leases("")[0], "test"))
			}
			return
		}
		_, _, err := w.Login(t.Context(), grant("shop"), "")
		w.refused(err, identity.ErrUnavailable, "confirming")
		w.lead()
		w.expect(0)
	})
}

func (w *world) findings() string {
	var x checks.Report
	w.Examine(w.t.Context(), &x)
	return fmt.Sprint(x.Findings)
}

func TestTroubleHoldsUpNothingElse(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.must(w.add("dead", "b:1", nil))
		w.login("dead", "")
		w.login("shop", "")
		w.login("shop", "")
		first := w.state.Leases("shop")[0].ID
		w.servers["b:1"].down, w.denied = true, true
		w.fault = func(step string) (lost, _ error) {
			if step == "drop "+first {
				lost = errors.New("lock timeout")
			}
			return lost, nil
		}
		w.lead()
		w.expect(2)
		before := w.state.Revision()
		if w.pass(time.Hour); w.state.Revision() != before {
			t.Error("the same trouble was written again")
		}
		if got := w.findings(); !strings.Contains(got, "connection refused") || !strings.Contains(got, "lock timeout") {
			t.Error(got)
		}
		var x checks.Report
		w.Examine(t.Context(), &x)
		for _, f := range x.Findings {
			if f.Cause.GetKind() != finding.Origin || f.Cause.GetKey() != f.Where {
				t.Errorf("%s: got the subject %v, want a separate cause for each database", f.Where, f.Cause)
			}
		}
		w.set(func() { w.servers["b:1"].down, w.fault = false, nil })
		w.pass(retryMost + time.Second)
		if w.expect(0); w.findings() != "[]" || w.describe("dead").Trouble != "" {
			t.Error(w.findings(), w.describe("dead"))
		}
	})
}

func TestRotationLocksNobodyOut(t *testing.T) {
	for _, applied := range []bool{false, true} {
		inWorld(t, func(t *testing.T, w *world) {
			req := &adminv1.DatabaseRequest{Name: "shop"}
			for n, crashed := 0, true; crashed; n++ {
				old := w.servers["a:1"].password
				for _, at := range []int{n, n + 1} { // the second crash hits the repetition
					revive := w.crashAt(at, applied)
					w.RotateDatabase(t.Context(), req)
					crashed = revive() || at > n && crashed
					c, _ := w.load("shop")
					_, err := w.connect(t.Context(), "shop", c)
					w.must(err)
				}
				d, err := w.RotateDatabase(t.Context(), req)
				if w.must(err); d.State != "ready" || w.servers["a:1"].password == old {
					t.Fatalf("after step %d: %v", n, d)
				}
			}
		})
	}
}

func TestStoredPasswordStaysWithItsAddress(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.login("shop", "")
		revive := w.crashAt(3, true) // the rotation's password is set, and not yet the only one
		w.RotateDatabase(t.Context(), &adminv1.DatabaseRequest{Name: "shop"})
		revive()
		w.refused(w.add("shop", "b:1", nil), identity.ErrExists, "--replace")
		w.refused(w.add("shop", "b:1", func(r *adminv1.AddDatabaseRequest) { r.Replace = true }),
			identity.ErrPrecondition, "--moved")
		w.refused(w.add("shop", "b:1", func(r *adminv1.AddDatabaseRequest) { r.Replace, r.Password = true, nil }),
			identity.ErrInvalid, "password")
		w.must(w.add("shop", "b:1", func(r *adminv1.AddDatabaseRequest) { r.Replace, r.Moved = true, true }))
		w.servers["b:1"].password = "changed"
		_, _, err := w.Login(t.Context(), grant("shop"), "")
		w.refused(err, identity.ErrUnavailable, "update shop --password-file")
		if tried := slices.Compact(w.servers["b:1"].tried); len(tried) != 1 {
			t.Errorf("the new address was sent %d passwords", len(tried))
		}
	})
}

func TestRestoredIsNotTouched(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.login("shop", "")
		d := w.state.Databases()[0]
		d.Restored = true
		_, err := w.state.PutDatabase(t.Context(), d)
		w.must(err)
		w.servers["a:1"].tried = nil
		w.lead()
		w.pass(2 * time.Hour)
		_, _, err = w.Login(t.Context(), grant("shop"), "")
		w.refused(err, identity.ErrUnavailable, "database resume shop")
		_, err = w.DeleteDatabase(t.Context(), &adminv1.DeleteDatabaseRequest{Name: "shop"})
		w.refused(err, identity.ErrPrecondition, "--abandon")
		_, err = w.DeleteDatabase(t.Context(), &adminv1.DeleteDatabaseRequest{Name: "shop", Abandon: true})
		w.must(err)
		w.pass(time.Second)
		w.set(func() {
			if len(w.servers["a:1"].tried)+len(w.state.Leases(""))+len(w.values) > 0 {
				t.Error("the database was touched, or something of it is left")
			}
		})
	})
}

func TestBadSettings(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		for _, edit := range []func(*adminv1.AddDatabaseRequest){
			func(r *adminv1.AddDatabaseRequest) { r.Database = nil },
			func(r *adminv1.AddDatabaseRequest) { r.Database.Name = "../shop" },
			func(r *adminv1.AddDatabaseRequest) { r.Database.TtlSeconds = 1 << 62 },
			func(r *adminv1.AddDatabaseRequest) { r.Database.Connections = -1 },
			func(r *adminv1.AddDatabaseRequest) { r.Password = []byte("two\nlines") },
		} {
			w.refused(w.add("new", "b:1", edit), identity.ErrInvalid, "")
		}
		w.refused(w.add("new", "b:1", func(r *adminv1.AddDatabaseRequest) { r.Password = []byte("wrong") }),
			identity.ErrPrecondition, "not stored")
		_, _, err := w.Login(t.Context(), grant("new"), "")
		w.refused(err, identity.ErrNotFound, "database new")
	})
}

func TestLoginEndsWithTheBasisOfItsSVID(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		g := grant("shop")
		g.Selectors, g.Basis = nil, identity.Basis{0x40}
		_, _, err := w.Login(t.Context(), g, "")
		w.must(err)
		w.lead()
		w.expect(1)
		w.set(func() { w.banned = identity.ErrDenied })
		w.PodGone("c", "p")
		w.pass(time.Second)
		w.expect(0)
	})
}

func TestLoginWaitsForALaggingWatch(t *testing.T) {
	for later, want := range map[error]int{nil: 1, identity.ErrNotFound: 0} {
		inWorld(t, func(t *testing.T, w *world) {
			g := grant("shop")
			g.Selectors, g.Basis = nil, identity.Basis{0x40}
			_, _, err := w.Login(t.Context(), g, "")
			w.must(err)
			w.set(func() { w.banned = identity.ErrNotFound })
			w.lead()
			w.expect(1)
			w.set(func() { w.banned = later })
			w.pass(authn.MaxLag)
			w.expect(want)
		})
	}
}

func TestReplaceEndsAnInterruptedRotation(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		revive := w.crashAt(3, false) // the new password is recorded, and not set
		w.RotateDatabase(t.Context(), &adminv1.DatabaseRequest{Name: "shop"})
		revive()
		w.must(w.add("shop", "a:1", func(r *adminv1.AddDatabaseRequest) {
			r.Update, r.Password, r.Database = []string{"connections"}, nil, &adminv1.Database{Name: "shop"}
		}))
		if d := w.describe("shop"); d.State != "rotating" || d.MaxLogins != 4 {
			t.Errorf("an update lost the second password or another setting: %v", d)
		}
		w.must(w.add("shop", "a:1", func(r *adminv1.AddDatabaseRequest) { r.Replace = true }))
		if d := w.describe("shop"); d.State != "ready" {
			t.Error(d)
		}
	})
}

func TestUpdateOfTheServerNeedsThePassword(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		update := func(field, password string) error {
			return w.add("shop", "b:1", func(r *adminv1.AddDatabaseRequest) {
				r.Update, r.Password, r.Moved = []string{field}, []byte(password), true
				r.Database.Ca, r.Database.NoTls = "other", true
			})
		}
		w.servers["a:1"].tried = nil
		for _, field := range []string{"address", "ca", "no_tls"} {
			w.refused(update(field, ""), identity.ErrPrecondition, "--password-file")
		}
		if len(w.servers["a:1"].tried)+len(w.servers["b:1"].tried) > 0 {
			t.Error("the stored password was used")
		}
		w.must(update("address", "first"))
	})
}

func TestPowerfulGroupIsToleratedOnlyWhereInUse(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		faults := map[string]error{"probe": dblogin.ErrPowerfulGroup}
		w.fault = func(step string) (_, _ error) { return faults[step], nil }
		replace := func(name, address, group string) error {
			return w.add(name, address, func(r *adminv1.AddDatabaseRequest) {
				r.Replace, r.Database.Group = true, group
			})
		}
		w.must(replace("shop", "a:1", "g"))
		w.refused(replace("new", "a:1", "g"), identity.ErrPrecondition, "too many privileges")
		w.refused(replace("shop", "b:1", "g"), identity.ErrPrecondition, "too many privileges")
		w.refused(replace("shop", "a:1", "h"), identity.ErrPrecondition, "too many privileges")
		faults["probe"] = errors.New("no rights")
		w.refused(replace("shop", "a:1", "g"), identity.ErrPrecondition, "no rights")
	})
}

func TestOnlyTheHolderReleasesALease(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		g := grant("shop")
		g.Selectors, g.Basis = nil, identity.Basis{0x40}
		s, _, err := w.Login(t.Context(), g, "")
		w.must(err)
		for _, basis := range []identity.Basis{{}, {0x40, 1}} {
			sibling := g.Principal
			sibling.Basis = basis
			w.refused(w.Release(t.Context(), sibling, "shop", s.Id), identity.ErrDenied, "another workload")
		}
		w.must(w.Release(t.Context(), g.Principal, "shop", s.Id))
		w.lead()
		w.expect(0)
	})
}

func TestStrictChangeWithAWarningStoresNothing(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs(api.EffectsKey, api.EffectsStrict))
		update := func(seconds int64) error {
			_, err := w.AddDatabase(ctx, &adminv1.AddDatabaseRequest{
				Database: &adminv1.Database{Name: "shop", TtlSeconds: seconds}, Update: []string{"ttl_seconds"},
			})
			return err
		}
		w.must(update(600))
		faults := map[string]error{"probe": dblogin.ErrPowerfulGroup}
		w.fault = func(step string) (_, _ error) { return faults[step], nil }
		w.refused(update(1200), identity.ErrPrecondition, "--strict is set")
		if got := w.describe("shop").TtlSeconds; got != 600 {
			t.Errorf("after the refusal, the TTL is %d s, want 600 s", got)
		}
	})
}
