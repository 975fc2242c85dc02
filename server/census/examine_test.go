package census

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/store/storetest"
)

func TestLaggingSiteIsNoAgent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRotor(t, func(c *Config) {
			state := c.State.(*storetest.State)
			agents, err := access.New(access.Config{Self: c.Self, State: state})
			state.Must(err)
			c.Access = agents
		})
		r.Other("m2", nil, connected("spiffe://example.org/site-b"))
		x := &checkup.Report{Now: r.Now}
		r.srv.ExamineAgents(t.Context(), x)
		if len(x.Findings) != 1 || x.Findings[0].Command != "countersign bundle status" {
			t.Errorf("the findings are %v, want one whose command works for a downstream cluster", x.Findings)
		}
	})
}

func TestDownstreamClusterIsOverdueOnceTheKeySigns(t *testing.T) {
	r := newRotor(t, func(*Config) {})
	acknowledged := r.State.Bundle().Sequence
	next := r.Active(identity.AuthorityJWT)
	next.ID, next.State = "next", identity.AuthorityPrepared
	_, err := r.State.PrepareAuthority(t.Context(), r.Now, next)
	r.State.Must(err)
	if got := r.srv.downstreamSeverity(acknowledged, r.Now); got != checkup.Notice {
		t.Errorf("while the key is prepared, the severity is %q, want a notice", got)
	}
	r.State.Must(r.State.ActivateAuthority(t.Context(), r.Now, next.Kind, next.ID, false))
	if got := r.srv.downstreamSeverity(acknowledged, r.Now); got != checkup.Warning {
		t.Errorf("once the key signs, the severity is %q, want a warning", got)
	}
}

func TestSupersededAgentIsNotMissed(t *testing.T) {
	r := newRotor(t, func(c *Config) {
		state := c.State.(*storetest.State)
		agents, err := access.New(access.Config{Self: c.Self, State: state})
		state.Must(err)
		c.Access = agents
	})
	for _, fingerprint := range []string{"bb", "aa"} {
		a, err := node.X509PopAgent(r.TD, "", "db-1", fingerprint, r.Now)
		r.State.Must(err)
		_, err = r.State.PutAgent(t.Context(), a)
		r.State.Must(err)
		r.Now = r.Now.Add(time.Hour)
		x := &checkup.Report{Now: r.Now}
		r.srv.ExamineAgents(t.Context(), x)
		if len(x.Findings) != 1 || x.Findings[0].Command != "countersign agent show "+a.ID {
			t.Fatalf("the findings are %v, want only one for the latest agent %s", x.Findings, a.ID)
		}
		if todo := x.Findings[0].Todo; !strings.Contains(todo, "check the network") {
			t.Errorf("the advice for a disconnected agent is %q, want it to mention the network", todo)
		}
	}
}

func TestDownstreamClusterIsOverdueAfterATheft(t *testing.T) {
	for tainted, want := range map[bool]string{false: checkup.Notice, true: checkup.Warning} {
		r := newRotor(t, func(*Config) {})
		old := r.Active(identity.AuthorityJWT)
		next := old
		next.ID, next.State = "next", identity.AuthorityPrepared
		_, err := r.State.PrepareAuthority(t.Context(), r.Now, next)
		r.State.Must(err)
		r.State.Must(r.State.ActivateAuthority(t.Context(), r.Now, next.Kind, next.ID, false))
		acknowledged := r.State.Bundle().Sequence
		if tainted {
			r.State.Must(r.State.TaintAuthority(t.Context(), r.Now, old.Kind, old.ID, 0, false))
		}
		r.State.Must(r.State.RevokeAuthority(t.Context(), r.Now, old.Kind, old.ID))
		if got := r.srv.downstreamSeverity(acknowledged, r.Now); got != want {
			t.Errorf("after the revocation (tainted: %t), the severity is %q, want %q", tainted, got, want)
		}
		if got := r.srv.downstreamSeverity(acknowledged, r.Now.Add(theftTime)); got != checkup.Notice {
			t.Errorf("a day later (tainted: %t), the severity is %q, want a notice", tainted, got)
		}
	}
}
