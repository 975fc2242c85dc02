package databases

import (
	"errors"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/dblogin"
)

func (w *world) failStep(name string, err error) {
	w.set(func() {
		w.fault = func(step string) (lost, late error) {
			if step == name {
				return err, nil
			}
			return nil, nil
		}
	})
}

func (w *world) wantAlert(want bool) {
	w.t.Helper()
	if got := w.Renewals().CountFailing(); (got > 0) != want {
		w.t.Errorf("%d databases count as failing, want any: %v", got, want)
	}
	w.wantFinding(want, "keeps failing")
}

// failTwice repeats a failing request after a minute. One failure must not be reported.
func (w *world) failTwice(request func() error) {
	w.t.Helper()
	for range 2 {
		w.pass(time.Minute)
		w.wantAlert(false)
		if request() == nil {
			w.t.Fatal("the request succeeded, want an error")
		}
	}
}

func (w *world) agentAsks(have string) func() error {
	g := grant("shop")
	g.Extend = true
	return func() error {
		_, _, err := w.Login(w.t.Context(), g, have)
		return err
	}
}

func (w *world) clientRenews(id string) func() error {
	return func() error {
		_, err := w.Extend(w.t.Context(), grant("shop"), id)
		return err
	}
}

func TestFailingRenewalsAreReported(t *testing.T) {
	for name, c := range map[string]struct {
		step    string
		maxTTL  time.Duration
		request func(*world, string) func() error
	}{
		"connection":   {"open", 24 * time.Hour, (*world).agentAsks},
		"audit record": {"record", 24 * time.Hour, (*world).agentAsks},
		"Vault client": {"extend", 24 * time.Hour, (*world).clientRenews},
		"replacement":  {"create", 0, (*world).agentAsks},
		"new login":    {"claim", 0, func(w *world, _ string) func() error { return w.agentAsks("") }},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(_ *testing.T, w *world) {
				w.must(w.setMaxTTL(c.maxTTL))
				request := c.request(w, w.login("shop", "").Id)
				w.pass(55 * time.Minute)
				w.failStep(c.step, errors.New("an unforeseen error"))
				w.failTwice(request)
				w.wantAlert(true)
				w.wantFinding(true, "The last error was")

				// The next request succeeds at another member.
				first := w.Service
				w.Service = New(first.cfg)
				w.failStep(c.step, nil)
				w.pass(time.Second)
				w.must(request())
				w.Service = first
				w.wantAlert(false)
			})
		})
	}
}

func TestFailureIsReportedBeyondTheExpiry(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		w.lead()
		id := w.login("shop", "").Id
		w.pass(55 * time.Minute)
		w.failStep("claim", errors.New("an unforeseen error"))
		w.failTwice(w.agentAsks(id))
		w.pass(5 * time.Minute)
		w.expect(0)
		w.wantFinding(true, "already expired")
		w.pass(9 * time.Minute)
		w.wantAlert(false)
	})
}

func TestUnrepeatedFailureIsReportedBeforeTheExpiry(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.must(w.setMaxTTL(24 * time.Hour))
		renew := w.clientRenews(w.login("shop", "").Id)
		w.pass(30 * time.Minute)
		w.failStep("extend", errors.New("an unforeseen error"))
		if renew() == nil {
			t.Fatal("the renewal succeeded, want an error")
		}

		w.pass(14 * time.Minute)
		w.wantAlert(false)
		w.pass(2 * time.Minute)
		w.wantAlert(true)

		w.login("shop", "") // the database serves others, so one failure proves nothing
		w.wantAlert(false)
	})
}

func TestIntendedRefusalsAreNotReported(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		w.login("shop", "")
		w.login("shop", "")
		renew := w.clientRenews(w.login("shop", "").Id)
		w.pass(40 * time.Minute)
		w.failTwice(w.agentAsks("")) // --max-logins-per-identity
		w.failTwice(renew)           // --max-ttl

		w.must(w.setMaxTTL(24 * time.Hour))
		w.failStep("record", identity.ErrDenied)
		w.failTwice(renew)
		w.wantAlert(false)
	})
}

func TestOnlyUnknownRightsPreventAnExtension(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		w.must(w.setMaxTTL(24 * time.Hour))
		renew := w.clientRenews(w.login("shop", "").Id)
		w.pass(40 * time.Minute)
		w.servers["a:1"].compareErr = errors.New("the catalog cannot be read")
		w.failTwice(renew)

		for _, err := range []error{dblogin.ErrPartlyCompared, nil} {
			w.servers["a:1"].compareErr = err
			w.must(renew())
			w.wantAlert(false)
			w.wantFinding(err != nil, "could not be compared")
			w.pass(40 * time.Minute)
		}
	})
}
