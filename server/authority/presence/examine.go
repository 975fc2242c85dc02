package presence

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

const (
	// ackTime is how long an agent may take to acknowledge a bundle.
	ackTime = 5 * time.Second
	// absentTime is how long an agent may be away without a warning: nodes restart.
	absentTime = 10 * time.Minute
	// reconnectTime is how long an agent may be away without a notice.
	reconnectTime = time.Minute
	// maxAbsentNotices is how many absent agents get a notice of their own.
	maxAbsentNotices = 5
	// theftTime is how long after the revocation of a tainted authority a downstream cluster must not lag at all.
	theftTime = 24 * time.Hour
)

// ExamineAgents reports agents that lack the current bundle, are ahead of the cluster, run several times, are
// connected to no member, or have the name of a later agent.
func (s *Service) ExamineAgents(ctx context.Context, x *checks.Report) {
	if skipmembers.IsAlone(ctx) {
		return
	}
	behind, c := s.laggards(ctx)
	ahead := s.agentsAhead(ctx, c)
	if len(behind) > 0 || len(ahead) > 0 || len(c.copies) > 0 { // a bundle that has just changed is on its way
		if !retry.Sleep(ctx, ackTime) {
			return
		}
		again, now := s.laggards(ctx)
		maps.DeleteFunc(again, func(id string, _ uint64) bool { _, before := behind[id]; return !before })
		examineCopies(x, c, now)
		for _, id := range s.agentsAhead(ctx, now) {
			if _, before := slices.BinarySearch(ahead, id); before {
				reportStranded(x, id)
			}
			delete(again, id)
		}
		behind, c = again, now
	}
	want := s.cfg.State.Bundle().Sequence
	for _, id := range slices.Sorted(maps.Keys(behind)) {
		what := fmt.Sprintf(
			"the current trust bundle has not been acknowledged (has sequence %d, needs %d), so workloads there may "+
				"not trust new authorities",
			behind[id], want)
		if !strings.HasPrefix(id, s.cfg.TrustDomain.IDString()+"/"+identity.ReservedPath+"/") {
			x.Put(finding.Finding{
				Severity: s.downstreamSeverity(behind[id], x.Now),
				Subject:  place.Downstream(id),
				Problem:  what,
				Remedy:   "in the downstream cluster, run: `countersign check`",
				Command:  "countersign bundle status",
			})
			continue
		}
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Agent(id),
			Problem:  what,
			Remedy:   "see the agent's log, and restart it if it is stuck",
			Command:  "countersign agent show " + id,
		})
	}

	agents := s.cfg.Access.ActiveAgents()
	s.examineAbsent(x, c, agents)
	examineSharedNames(x, c, agents)
}

func (s *Service) examineAbsent(x *checks.Report, c Result, agents []identity.Agent) {
	if len(c.Failed) > 0 { // agents may be connected to those members, which another check reports
		return
	}
	instances := 0
	var notices []finding.Finding
	superseded := node.Superseded(agents)
	for _, a := range agents {
		if a.Banned || c.Parties[a.ID].Connected || superseded[a.ID] {
			continue
		}
		last := a.AttestedAt
		if seen := c.Parties[a.ID].Seen; seen.After(last) {
			last = seen
		}
		// A member does not know whom it saw before its start, so the agent may have been connected until then.
		last = times.Later(last, c.Oldest)

		absent := "the agent has not been connected to any member since " + last.UTC().Format(time.RFC3339) +
			" or earlier"
		switch away := x.Now.Sub(last); {
		case away <= reconnectTime:
		case a.Provider != "": // most of them were terminated, which needs nobody's attention
			instances++
		case away <= absentTime:
			notices = append(notices, finding.Finding{
				Severity: checks.Notice,
				Subject:  place.Agent(a.ID),
				Problem:  absent + ", so new workloads on its node get no identities",
				Remedy: "if its node is restarting, no action is needed. Otherwise, start the agent. If it is " +
					"running, " + examineAgentAdvice + ". This becomes a warning after ten minutes",
				Command: "countersign agent show " + a.ID,
			})
		default:
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Agent(a.ID),
				Problem:  absent,
				Remedy: "start the agent. If it is running, " + examineAgentAdvice + s.adviceAfterLoss(x) +
					". Only if its node is permanently gone, run: `countersign agent evict " +
					shellword.Quote(a.ID) + "`",
				Command: "countersign agent show " + a.ID,
			})
		}
	}

	// A restart of many nodes must not fill the report, because omitted findings cause a warning.
	for _, f := range notices[:min(len(notices), maxAbsentNotices)] {
		x.Put(f)
	}
	if others := len(notices) - maxAbsentNotices; others > 0 {
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.General("absent agents"),
			Problem: prose.Count(others, "more agent has", "more agents have") +
				" not been connected to any member for over a minute",
			Remedy:  "check what their nodes have in common, such as the network to the members",
			Command: "countersign agent list",
		})
	}
	if instances > 0 {
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.General("cloud instances"),
			Problem:  fmt.Sprintf("%s not connected to any member", prose.Count(instances, "agent is", "agents are")),
			Remedy: "if the instances are still running, start their agents, and check their clocks and the " +
				"network from them to the members. Stopped or terminated instances need no action",
			Command: "countersign agent list",
		})
	}
}

const examineAgentAdvice = "read its log, check its node's clock, and check the network from its node to the " +
	"members (DNS, routes and firewalls)"

// laggards are the connected agents that have not acknowledged the present bundle.
func (s *Service) laggards(ctx context.Context) (map[string]uint64, Result) {
	out := map[string]uint64{}
	c := s.Take(ctx, identity.AuthorityX509, "")
	want := s.cfg.State.Bundle().Sequence
	for id, p := range c.Parties {
		if p.Connected && p.Sequence < want {
			out[id] = p.Sequence
		}
	}
	return out, c
}

// downstreamSeverity judges a downstream cluster that has acknowledged only that sequence. Such a cluster first gives
// its partners and ACME hosts the time to fetch a new key, so it is overdue only once the key signs. A rotation that
// waits too long for it has a warning of its own.
//
// Nothing waits for the removal of a stolen key, and the sequence of that removal is not on record. A cluster that lags
// soon after it may therefore still have clients that accept the key.
func (s *Service) downstreamSeverity(acknowledged uint64, now time.Time) string {
	for _, a := range s.cfg.State.Authorities() {
		lacksSigner := a.State == identity.AuthorityActive && acknowledged < max(1, a.Sequence)
		recentTheft := !a.TaintedAt.IsZero() && now.Before(a.RevokedAt.Add(theftTime))
		if lacksSigner || recentTheft {
			return checks.Warning
		}
	}
	return checks.Notice
}
