package authority

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
)

// TestNameConstraintGoesOnce upgrades a cluster whose authority an earlier version had constrained.
func TestNameConstraintGoesOnce(t *testing.T) {
	for name, row := range map[string]struct {
		edit       func(*Config)
		constrains bool // the upstream still does it, whatever it says
		signed     int  // authorities, with the first
		goes       bool
		check      string // says this
	}{
		"upgraded": {
			func(*Config) {}, false, 2, true,
			"notice: this authority was signed by your upstream CA",
		},
		"by hand": {func(c *Config) {
			c.Rotating.Manual = true
		}, false, 1, false, "warning: this authority has a name constraint"},
		"wanted": {func(c *Config) {
			c.Keys.NameConstraint = true
		}, false, 1, false, "notice: ca.name_constraint is on"},
		"an upstream that says wrong": {
			func(*Config) {}, true, 2, false, "notice: this authority has a name constraint",
		},
	} {
		test := func(t *testing.T) {
			w, u := newUpperWorld(t, row.edit)
			u.Constrains = true
			w.start(t)
			first := w.x509By(identity.AuthorityActive)
			if !w.srv.constrained(first) || w.srv.signsUnconstrained() {
				t.Fatal("the first authority is not constrained")
			}
			u.Set(func() { u.Constrains, u.Free = row.constrains, true })
			if row.signed > 1 {
				servertest.Eventually(t, "another one is signed", func() bool { return u.Signings() > 1 })
			}
			if row.goes {
				servertest.Eventually(t, "it signs", func() bool {
					return w.x509By(identity.AuthorityActive).ID != first.ID
				})
				if old := w.x509By(identity.AuthorityRetiring); old == nil || old.ID != first.ID {
					t.Error("what the old one signed is not trusted any longer")
				}
			}
			for range 5 { // and again, when it could be asked again
				w.pass(time.Hour)
				w.looked()
			}
			active := w.x509By(identity.AuthorityActive)
			if n := u.Signings(); n != row.signed || (active.ID != first.ID) != row.goes ||
				w.srv.constrained(active) == row.goes || w.srv.signsUnconstrained() != row.goes {
				t.Errorf("%d authorities were signed, want %d; it signs by another: %t, constrained: %t",
					n, row.signed, active.ID != first.ID, w.srv.constrained(active))
			}
			x := &checks.Report{}
			w.srv.ExamineConstraint(t.Context(), x)
			if f := x.Findings; len(f) != 1 || !strings.HasPrefix(f[0].Severity+": "+f[0].What, row.check) {
				t.Errorf("check says %v, want %s", f, row.check)
			}
		}
		t.Run(name, func(t *testing.T) { synctest.Test(t, test) })
	}
}

// TestUpstreamIgnoresTheConstraint has an upstream that is asked for the constraint and does not add it.
func TestUpstreamIgnoresTheConstraint(t *testing.T) {
	wanted := func(c *Config) { c.Keys.NameConstraint = true }
	t.Run("the first authority is refused", func(t *testing.T) {
		w, u := newUpperWorld(t, wanted)
		err := (&upstreamLoop{Service: w.srv, up: u}).renew(t.Context(), nil, false)
		if !errors.Is(err, identity.ErrPrecondition) || !strings.Contains(err.Error(), "Vault needs version 1.19") ||
			w.x509By(identity.AuthorityActive) != nil {
			t.Errorf("got %v, want a refusal and no authority", err)
		}
	})
	t.Run("a renewal is used and reported", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			w, u := newUpperWorld(t, wanted)
			u.Constrains = true
			w.start(t)
			for _, row := range []struct {
				constrains bool
				severity   string
			}{{false, checks.Error}, {true, checks.Notice}} {
				before := w.x509By(identity.AuthorityActive).ID
				u.Set(func() { u.Constrains = row.constrains })
				w.pass(u.TTL/2 + time.Hour)
				servertest.Eventually(t, "the renewed authority signs", func() bool {
					return w.x509By(identity.AuthorityActive).ID != before
				})
				x := &checks.Report{}
				w.srv.ExamineConstraint(t.Context(), x)
				if f := x.Findings; len(f) != 1 || f[0].Severity != row.severity {
					t.Errorf("check says %v, want one finding of severity %s", f, row.severity)
				}
			}
		})
	})
}

func TestOwnRootNeedsNoConstraint(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Keys.NameConstraint = true })
	if w.srv.lacksConstraint(&identity.Authority{Cert: servertest.RootUntil(t, time.Now())}) {
		t.Error("a root that nobody shares is said to lack the constraint")
	}
}

func TestAuthorityThatOutlastsTheTTLIsUsedWithAWarning(t *testing.T) {
	w, u := newUpperWorld(t)
	for over, warns := range map[time.Duration]bool{0: false, lifeSlack / 2: false, 2 * lifeSlack: true} {
		var log strings.Builder
		w.srv.cfg.Log = slog.New(slog.NewTextHandler(&log, nil))
		a := &identity.Authority{NotAfter: w.Self.Now().Add(w.srv.cfg.Keys.ttl() + over)}
		err := (&upstreamLoop{Service: w.srv, up: u}).compareWithRequest(a, true)
		if err != nil || strings.Contains(log.String(), "longer than ca.ttl") != warns {
			t.Errorf("%v beyond ca.ttl: got %v and the log %q, want a warning: %t", over, err, log.String(), warns)
		}
	}
}
