package databases

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/secrets/dblogin"
)

func (s *session) Missing(_ context.Context, ids []string) (missing []string, err error) {
	err = s.do("missing", func() {
		missing = slices.DeleteFunc(ids, func(id string) bool {
			_, exists := s.logins[id]
			return exists
		})
	})
	return missing, err
}

func (w *world) loseLogin(id string) { w.set(func() { delete(w.servers["a:1"].logins, id) }) }

func (w *world) wantLive(want bool, id string) {
	w.t.Helper()
	if got := w.current(grant("shop"), id) != nil; got != want {
		w.t.Fatalf("the lease is live: %v, want %v", got, want)
	}
}

func (w *world) wantHoldersTold(want bool) {
	w.t.Helper()
	defer w.lock()()
	if got := w.askAgain == "database/shop"; got != want {
		w.t.Errorf("the holders were told to read again: %v, want %v", got, want)
	}
}

func TestMissingLoginIsReplaced(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.lead()
		kept, lost := w.login("shop", "").Id, w.login("shop", "").Id
		w.set(func() { w.servers["a:1"].logins["unknown"] = true })
		w.pass(time.Minute)
		w.wantHoldersTold(false)
		w.loseLogin(lost)
		w.pass(missingEvery + time.Second)
		w.wantHoldersTold(true)
		w.wantLive(true, kept)
		if w.login("shop", lost).Id == lost {
			t.Error("the holder was given the missing login again, want a new one")
		}
		w.wantFinding(true, "no lease")
		w.loseLogin("unknown")
		w.expect(2)
	})
}

func TestFailedQueryEndsNoLease(t *testing.T) {
	for _, failing := range []string{"open", "missing"} {
		inWorld(t, func(_ *testing.T, w *world) {
			id := w.login("shop", "").Id
			w.loseLogin(id)
			w.fault = func(step string) (lost, late error) {
				if step == failing {
					late = errors.New("connection reset")
				}
				return nil, late
			}
			w.lead()
			w.pass(10 * time.Minute)
			w.wantLive(true, id)
			w.set(func() { w.fault = nil })
			w.pass(2 * missingEvery)
			w.wantLive(false, id)
		})
	}
}

func TestLookForMissingLoginsRetriesNoRejectedPassword(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.must(w.add("shop", "a:1", func(r *adminv1.AddDatabaseRequest) {
			r.Replace, r.Database.Engine = true, dblogin.MariaDB
		}))
		w.cfg.Probes = &probe.Monitor{}
		go w.cfg.Probes.Run(t.Context(), probe.Config{List: w.Dependencies, Now: w.now, Log: w.cfg.Log})
		w.pass(time.Second)
		id, db := w.login("shop", "").Id, w.servers["a:1"]
		w.loseLogin(id)
		w.set(func() { db.password, db.tried = "restored", nil })
		for range 3 {
			_ = w.markMissing(t.Context(), "shop")
		}
		if len(db.tried) != 1 {
			t.Errorf("the rejected password was tried %d times, want once", len(db.tried))
		}
		w.set(func() { db.password = "first" })
		w.login("shop", "") // a real use ends the pause
		w.pass(time.Second)
		w.must(w.markMissing(t.Context(), "shop"))
		w.wantLive(false, id)
	})
}

func TestLookForMissingLoginsNeedsALease(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.must(w.end(t.Context(), w.current(grant("shop"), w.login("shop", "").Id), endExpired))
		w.set(func() { w.servers["a:1"].down = true })
		w.must(w.markMissing(t.Context(), "shop"))
	})
}

func TestRestoredClusterEndsNoMissingLogin(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		id := w.login("shop", "").Id
		w.loseLogin(id)
		for _, restored := range []bool{true, false} {
			d := w.state.Databases()[0]
			d.Restored = restored
			_, err := w.state.PutDatabase(t.Context(), d)
			w.must(err)
			w.must(w.markMissing(t.Context(), "shop"))
			w.wantLive(restored, id)
		}
	})
}

func TestLoginThatIsBeingMadeIsNotMissing(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.fault = func(step string) (lost, late error) {
			if step == "create" {
				w.must(w.markMissing(t.Context(), "shop"))
			}
			return nil, nil
		}
		w.wantLive(true, w.login("shop", "").Id)
	})
}

func TestLeaseThatIsExtendedDuringTheQueryStays(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.must(w.setMaxTTL(2 * time.Hour))
		id := w.login("shop", "").Id
		w.pass(45 * time.Minute)
		w.loseLogin(id)
		w.fault = func(step string) (lost, late error) {
			if step == "missing" {
				_, lost = w.Extend(t.Context(), grant("shop"), id)
			}
			return lost, nil
		}
		w.must(w.markMissing(t.Context(), "shop"))
		w.wantLive(true, id)
	})
}

func TestMissingLoginLeavesRoomForItsReplacement(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.login("shop", "")
		w.login("shop", "")
		lost := w.login("shop", "").Id
		w.loseLogin(lost)
		w.must(w.markMissing(t.Context(), "shop"))
		w.login("shop", lost)
		_, _, err := w.Login(t.Context(), grant("shop"), "")
		w.refused(err, identity.ErrExhausted, "--max-logins-per-identity")
	})
}

func TestMemberThatMissedAnEndingTellsTheHolders(t *testing.T) {
	for _, missed := range []bool{false, true} {
		inWorld(t, func(t *testing.T, w *world) {
			l := w.current(grant("shop"), w.login("shop", "").Id)
			change := []identity.Change{{Database: "shop", Lease: l.ID}}
			w.must(w.end(t.Context(), l, endExpired))
			if !missed {
				w.Apply(change)
			}
			w.must(w.state.DeleteLease(t.Context(), l.Key()))
			w.Apply(change)
			w.wantHoldersTold(missed)
		})
	}
}
