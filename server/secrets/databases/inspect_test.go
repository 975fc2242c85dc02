package databases

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/server/checks"
)

func (w *world) wantFinding(want bool, text string) {
	w.t.Helper()
	if got := w.findings(); strings.Contains(got, text) != want {
		w.t.Errorf("check finds %s, want %q among it: %v", got, text, want)
	}
}

func TestAddAndCheckGiveTheSameAdvice(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.wantFinding(false, "shop")
		strict := metadata.NewIncomingContext(t.Context(), metadata.Pairs(api.EffectsKey, api.EffectsStrict))
		add := func(name string) (*adminv1.Database, error) {
			d := w.describe("shop")
			d.Name = name
			return w.AddDatabase(strict,
				&adminv1.AddDatabaseRequest{Database: d, Password: []byte("first"), Replace: true})
		}
		w.servers["a:1"].advice = []dblogin.Advice{{Problem: "it is full", Remedy: "reserve one", Risk: true}}
		w.wantFinding(true, "reserve one")
		_, err := add("new")
		w.refused(err, identity.ErrPrecondition, "it is full. Reserve one")
		if d, err := add("shop"); err != nil || len(d.Warnings) != 1 {
			t.Errorf("replacing a registered database returns %v (%v), want only a warning", d, err)
		}
		w.servers["a:1"].down = true
		w.wantFinding(true, "could not be checked")
	})
}

func TestRevivedLoginIsReported(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		w.login("shop", "")
		w.wantFinding(false, "no lease")
		revived := dblogin.NewID()
		w.servers["a:1"].logins[revived] = true
		w.wantFinding(true, revived)
	})
}

// definingSession adds definers to a session. If listErr is set, it cannot list the logins.
type definingSession struct {
	Session
	definers map[string]string
	listErr  error
}

func (s definingSession) Definers(context.Context) (map[string]string, error) { return s.definers, nil }

func (s definingSession) Inspect(ctx context.Context) (dblogin.Setup, error) {
	if s.listErr != nil {
		return dblogin.Setup{}, s.listErr
	}
	return s.Session.Inspect(ctx)
}

func TestCheckNamesDefinersBeforeTheyAreLocked(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		live, revived := w.login("shop", "").Id, dblogin.NewID()
		w.servers["a:1"].logins[revived] = true
		definers := map[string]string{dblogin.NewID(): "trigger of.another_group"}
		var listErr error
		open := w.cfg.Open
		w.cfg.Open = func(ctx context.Context, target dblogin.Target, password string) (Session, error) {
			session, err := open(ctx, target, password)
			return definingSession{session, definers, listErr}, err
		}
		w.wantFinding(false, "as their DEFINER")

		definers[live], definers[revived] = "trigger shop.live", "trigger shop.revived"
		w.wantFinding(true, "shop.live")
		w.wantFinding(true, "shop.revived")

		listErr = errors.New("the management account lacks SELECT")
		w.wantFinding(true, "shop.live")
		w.wantFinding(true, "lacks SELECT")

		w.must(w.Release(t.Context(), grant("shop").Principal, "shop", live))
		w.wantFinding(true, "shop.live")
	})
}

func TestUnfinishedHandOverIsReported(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		var supervisor task.Supervisor
		go w.state.Watch(t.Context(), w.Apply)
		go w.RunLeader(supervisor.Context(t.Context()))
		id := w.login("shop", "").Id
		w.set(func() { w.servers["a:1"].owner = id })
		w.pass(4 * time.Minute)
		if got := fmt.Sprint(supervisor.Failing()); !strings.Contains(got, id) {
			t.Errorf("the failing tasks are %s, want the handover of %s", got, id)
		}
		w.set(func() { w.servers["a:1"].owner = "" })
		w.pass(time.Minute)
		if got := supervisor.Failing(); len(got) > 0 {
			t.Errorf("after the handover, the failing tasks are %v, want none", got)
		}
	})
}

func TestWithdrawalFromAFullDatabase(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		revoked, kept, db := w.login("shop", "").Id, w.login("shop", "").Id, w.servers["a:1"]
		db.full = true
		w.must(w.Release(t.Context(), grant("shop").Principal, "shop", revoked))
		w.lead()
		w.set(func() {
			if db.logins[revoked] || !db.logins[kept] {
				t.Errorf("the logins have their rights as in %v, want only %s", db.logins, kept)
			}
			db.full = false
		})
		w.pass(time.Minute)
		w.expect(1)
	})
}

func TestChangedGroupReplacesItsLogins(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.must(w.setMaxTTL(24 * time.Hour))
		g := grant("shop")
		g.Extend = true
		for _, changed := range []bool{false, true} {
			if changed {
				w.setDifference(dblogin.OtherSettings)
			}
			if age := w.follow(g); (age < time.Hour) != changed || age < 40*time.Minute {
				t.Errorf("the login is replaced after %v, want that late in its first hour: %v", age, changed)
			}
		}
	})
}

func TestAdviceStaysWithinTheLimit(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.servers["a:1"].advice = make([]dblogin.Advice, 2*checks.MaxFindings)
		var x checks.Report
		w.Examine(t.Context(), &x)
		if x.Omitted != 0 || x.Findings[0].Subject.GetKey() != "shop" {
			t.Errorf("check omits %d findings and lists %v, want none omitted, and shop", x.Omitted, x.Findings[0])
		}
		w.wantFinding(true, "further advice")
	})
}

func TestChecksOfAHungServer(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		for i := range 10 {
			w.must(w.add(fmt.Sprint("hung", i), "b:1", func(r *adminv1.AddDatabaseRequest) {
				r.Database.User = r.Database.Name
			}))
		}
		w.servers["a:1"].advice = []dblogin.Advice{{Problem: "it is full", Remedy: "reserve one"}}
		var connections atomic.Int32
		open := w.cfg.Open
		w.cfg.Open = func(ctx context.Context, target dblogin.Target, password string) (Session, error) {
			if target.Address == "b:1" {
				connections.Add(1)
				<-ctx.Done()
			}
			if ctx.Err() != nil {
				return nil, ctx.Err()
			}
			return open(ctx, target, password)
		}
		reports := make([]checks.Report, 5)
		for i := range reports {
			go w.Examine(t.Context(), &reports[i])
		}
		w.pass(time.Second)
		if got := connections.Load(); got != maxAsking {
			t.Errorf("the checks hold %d connections to one server, want %d", got, maxAsking)
		}
		w.pass(inspectTime)
		for i := range reports {
			got := fmt.Sprint(reports[i].Findings)
			if !strings.Contains(got, "reserve one") || strings.Contains(got, checks.Warning) {
				t.Errorf("check finds %s, want only notices, with the advice on the server that answers", got)
			}
		}
	})
}
