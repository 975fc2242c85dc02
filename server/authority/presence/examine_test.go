package presence

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/checks"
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
		x := &checks.Report{Now: r.Now}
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
	if got := r.srv.downstreamSeverity(acknowledged, r.Now); got != checks.Notice {
		t.Errorf("while the key is prepared, the severity is %q, want a notice", got)
	}
	r.State.Must(r.State.ActivateAuthority(t.Context(), r.Now, next.Kind, next.ID, false))
	if got := r.srv.downstreamSeverity(acknowledged, r.Now); got != checks.Warning {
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
		x := &checks.Report{Now: r.Now}
		r.srv.ExamineAgents(t.Context(), x)
		if len(x.Findings) != 1 || x.Findings[0].Command != "countersign agent show "+a.ID {
			t.Fatalf("the findings are %v, want only one for the latest agent %s", x.Findings, a.ID)
		}
		if todo := x.Findings[0].Todo; !strings.Contains(todo, "check the network") ||
			!strings.Contains(todo, "clock") {
			t.Errorf("the advice for a disconnected agent is %q, want it to mention the network and the clock", todo)
		}
	}
}

func TestDownstreamClusterIsOverdueAfterATheft(t *testing.T) {
	for tainted, want := range map[bool]string{false: checks.Notice, true: checks.Warning} {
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
		if got := r.srv.downstreamSeverity(acknowledged, r.Now.Add(theftTime)); got != checks.Notice {
			t.Errorf("a day later (tainted: %t), the severity is %q, want a notice", tainted, got)
		}
	}
}

func TestAbsentAgentsAfterARestart(t *testing.T) {
	r := newRotor(t, func(c *Config) {
		state := c.State.(*storetest.State)
		agents, err := access.New(access.Config{Self: c.Self, State: state})
		state.Must(err)
		c.Access = agents
	})
	r.Crowd(nil)
	away, present := r.Node("away"), r.Node("present")
	r.Now = r.Now.Add(time.Hour)

	started := r.Now
	examine := func(parties ...*memberv1.ReportResponse_Party) []*adminv1.Finding {
		r.Other("m3", func(m *memberv1.ReportResponse_Self) { m.StartedAt = api.TimeToWire(started) }, parties...)
		x := &checks.Report{Now: r.Now}
		r.srv.examineAbsent(x, r.srv.Take(t.Context(), identity.AuthorityX509, ""), r.srv.cfg.Access.ActiveAgents())
		return x.Findings
	}

	r.Now = started.Add(reconnectTime)
	if got := examine(connected(present.ID)); len(got) > 0 {
		t.Errorf("just after the restart, the findings are %v, want none", got)
	}

	r.Now = r.Now.Add(time.Second)
	got := examine(connected(present.ID))
	if len(got) != 1 || got[0].Severity != checks.Notice || got[0].Subject.Key != away.ID {
		t.Errorf("a minute after the restart, the findings are %v, want one notice about %s", got, away.ID)
	}

	seen := &memberv1.ReportResponse_Party{Id: away.ID, SeenAt: api.TimeToWire(r.Now)}
	if got := examine(connected(present.ID), seen); len(got) > 0 {
		t.Errorf("for an agent that was just seen, the findings are %v, want none", got)
	}
	r.Now = r.Now.Add(2 * time.Minute)
	if got := examine(connected(present.ID), seen); len(got) != 1 || got[0].Severity != checks.Notice {
		t.Errorf("for an agent that was seen two minutes ago, the findings are %v, want one notice", got)
	}

	r.Now = started.Add(absentTime + time.Minute)
	if got := examine(connected(present.ID)); len(got) != 1 || got[0].Severity != checks.Warning {
		t.Errorf("after ten minutes, the findings are %v, want one warning", got)
	}

	for i := range 2 * checks.MaxFindings {
		r.Node(fmt.Sprint("node-", i))
	}
	r.Now = r.Now.Add(time.Minute)
	started = r.Now
	r.Now = r.Now.Add(2 * time.Minute)
	got = examine()
	if len(got) != maxAbsentNotices+1 || !strings.HasPrefix(got[maxAbsentNotices].What, "37 more agents") {
		t.Errorf("with many absent agents, the findings are %v, want a few notices, and one that counts the rest", got)
	}
}
