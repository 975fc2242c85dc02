package failures

import (
	"context"
	"errors"
	"net/netip"
	"slices"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// distrusts is the detail of the topic of a caller that has rejected the member's certificate.
const distrusts = "distrusts"

const rejoinGuide = "docs/operate/agents.md#join-an-agent-again"

// noteAttestation takes the failed attestations that Examine leaves out: those of banned agents, and those of callers
// without valid evidence.
func (t *Tracker) noteAttestation(ctx context.Context, a *identity.Agent, err error) {
	outcome, _, _ := rpc.OutcomeOf(err)
	addr := rpc.CallOf(ctx).Addr.Unmap()
	if outcome != audit.Refused || errors.Is(err, identity.ErrExhausted) || !addr.IsValid() {
		return
	}

	r := refusal{reason: quoteReason(err.Error()), addr: addr, at: t.cfg.Now(), agent: a.ID}
	switch {
	case a.ID == "":
		r.topic = byAddress(addr)
		t.machines.add(r, t.cfg.Uptime())
	case t.banned(a):
		r.source = a.ID
		t.agents.add(r, t.cfg.Uptime())
	}
}

// NoteDistrust takes the address of a caller that was about to attest, but has rejected the member's certificate.
func (t *Tracker) NoteDistrust(addr netip.Addr) {
	r := refusal{topic: byAddress(addr), addr: addr.Unmap(), at: t.cfg.Now()}
	r.detail = distrusts
	t.machines.add(r, t.cfg.Uptime())
}

// ExamineAgents reports the callers that keep failing to connect as agents, other than those that Examine reports.
func (t *Tracker) ExamineAgents(ctx context.Context, x *checks.Report) {
	now := t.cfg.Uptime()
	named, unverified := t.agents.current(now), t.machines.current(now)
	if len(named)+len(unverified) == 0 {
		return
	}

	// A machine that joins again may get a new ID, and may do so at another member. Its record has its address. If
	// another machine shares that address, its next refusal brings its notice back.
	admitted := map[string]*identity.Agent{}
	for a := range t.cfg.Agents() {
		if latest := admitted[a.Address]; latest == nil || a.AttestedAt.After(latest.AttestedAt) {
			admitted[a.Address] = a
		}
	}
	joinedSince := func(r refusal) bool {
		a := admitted[r.addr.String()]
		return a != nil && a.AttestedAt.After(r.at)
	}
	named, unverified = slices.DeleteFunc(named, joinedSince), slices.DeleteFunc(unverified, joinedSince)

	list(ctx, x, named, maxListed, "more agent keeps being rejected", "more agents keep being rejected", rejectedAgent)
	list(ctx, x, unverified, maxListed, "more address has a caller that keeps failing to connect as an agent",
		"more addresses have callers that keep failing to connect as agents", unverifiedAgent)
}

func rejectedAgent(r refusal) finding.Finding {
	return finding.Finding{
		Severity: checks.Notice,
		Subject:  place.Agent(r.agent),
		Problem: "the agent at " + r.addr.String() + " keeps trying to connect, but is rejected, so its workloads " +
			"get no identities. The error is " + r.reason,
		Remedy: "if the agent was evicted or banned on purpose, stop it. Only if you trust its machine, join it " +
			"again (" + rejoinGuide + ")",
		Command: auditCommand(r.addr.String()) + " --action agent.",
		Cause:   finding.OriginOf(finding.AgentRefused(r.addr.String())),
	}
}

func unverifiedAgent(r refusal) finding.Finding {
	where := place.General("address " + r.addr.String())
	if r.detail == distrusts {
		return finding.Finding{
			Severity: checks.Notice,
			Subject:  where,
			Problem: "a caller at this address keeps trying to connect as an agent, but does not trust the member's " +
				"certificate",
			Remedy: "if it is your agent, read its log. Its clock may be wrong, or its CA pin, join token or saved " +
				"state may belong to another cluster or to an earlier root",
			Command: "countersign bundle show",
		}
	}

	return finding.Finding{
		Severity: checks.Notice,
		Subject:  where,
		Problem: "a caller at this address keeps failing to connect as an agent, as an evicted or wiped machine " +
			"does. The error is " + r.reason,
		Remedy: "the caller is not verified, so first find out whose it is. If it is your agent, read its log, and " +
			"correct its credential or join it again (" + rejoinGuide + ")",
		Command: auditCommand(r.addr.String()) + " --action agent.",
		Cause:   finding.EffectOf(finding.AgentRefused(r.addr.String())),
	}
}
