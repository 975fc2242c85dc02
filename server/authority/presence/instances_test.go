package presence

import (
	"fmt"
	"testing"
	"time"

	"countersign.io/countersign/api"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/store/storetest"
)

// TestForgetsInstances removes 10,000 terminated instances in 20 writes, and nobody else.
func TestForgetsInstances(t *testing.T) {
	const terminated = 10_000
	r := newRotor(t, func(c *Config) {
		state := c.State.(*storetest.State)
		agents, err := access.New(access.Config{Self: c.Self, State: state})
		state.Must(err)
		c.ForgetAfter, c.Access = absent, agents
	})
	r.Crowd(nil)
	machine := r.Node("machine")
	running, stopped, banned := r.Instance("running"), r.Instance("stopped"), r.Instance("banned")
	r.State.Must(r.State.BanAgent(t.Context(), banned.ID))
	r.State.Install(func(s *storetest.Snapshot) {
		for i := range terminated {
			a := running
			a.ID = fmt.Sprintf("%s-%d", a.ID, i)
			s.Agents[a.ID] = &a
		}
	})
	wantAgents := func(when string, n int) {
		t.Helper()
		if _, err := r.srv.checkAttendance(t.Context(), true); err != nil || r.State.AgentCount() != n {
			t.Fatalf("%s: %d agents, want %d: %v", when, r.State.AgentCount(), n, err)
		}
	}
	r.Other("m3", nil, connected(running.ID))
	wantAgents("at first", terminated+4)
	r.Now = r.Now.Add(23 * time.Hour)
	wantAgents("within a day", terminated+4)

	x := &checks.Report{Now: r.Now}
	r.Other("m3", nil)
	r.srv.ExamineAgents(t.Context(), x)
	if len(x.Findings) != 2 {
		t.Errorf("%d findings: want one for the machine, and one for all instances", len(x.Findings))
	}

	r.Now = r.Now.Add(2 * time.Hour)
	recently := &memberv1.ReportResponse_Party{Id: stopped.ID, SeenAt: api.TimeToWire(r.Now.Add(-time.Hour))}
	r.Other("m3", func(m *memberv1.ReportResponse_Self) { m.StartedAt = api.TimeToWire(r.Now.Add(-time.Hour)) })
	wantAgents("while a member cannot know whom it saw", terminated+4)
	delete(r.Others, "m3")
	wantAgents("while a member does not answer", terminated+4)
	r.Other("m3", nil, connected(running.ID), recently)
	wantAgents("after a day", 4)
	for _, id := range []string{machine.ID, running.ID, stopped.ID, banned.ID} {
		if _, ok := r.State.Agent(id); !ok {
			t.Errorf("%s is forgotten", id)
		}
	}
	writes, records := r.State.Log.Proposed("forget_agents"), len(r.Audit.Find(audit.ForgetAgent, audit.OK))
	if writes != 20 || records != terminated {
		t.Errorf("%d writes and %d audit records", writes, records)
	}
}
