package presence

import (
	"context"
	"slices"
	"time"

	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// An agent never accepts a lower sequence and never drops a revocation, and the cluster follows an agent only so far.
// Beyond that, as after a lost history with a wrong clock, the agent is stranded until it forgets what it has.

const resetAdvice = "stop the agent, delete its state_dir and key_file (by default in /var/lib/countersign-agent, " +
	"and not attest.x509pop.key_file), start it (with a new join token if it uses one), and restart its proxies"

// agentsAhead returns the connected agents that hold a sequence or a mark which the cluster has not reached, sorted.
func (s *Service) agentsAhead(ctx context.Context, c Result) []string {
	find := func() (found []string) {
		sequence, mark := s.cfg.State.Bundle().Sequence, s.cfg.State.Revocations().MarkAt(s.cfg.State.Revision())
		for id, p := range c.Parties {
			if isAhead(p, sequence, mark) {
				found = append(found, id)
			}
		}
		return found
	}
	if len(find()) == 0 || s.cfg.Cluster.ReadBarrier(ctx) != nil { // it may be only this member that lags
		return nil
	}
	return slices.Sorted(slices.Values(find()))
}

func isAhead(p livesvids.Party, sequence uint64, mark revocation.Mark) bool {
	return p.Connected && (p.ClaimedSequence > sequence || revocation.Mark(p.ClaimedMark) > mark)
}

func reportStranded(x *checks.Report, id string) {
	x.Put(finding.Finding{
		Severity: checks.Warning,
		Subject:  place.Agent(id),
		Problem: "the cluster was rolled back to an earlier state, and this agent still has a bundle or revocation " +
			"that the cluster lost. The agent may reject new bundles, intentions and SVIDs",
		Remedy:  "check the members' clocks. If this lasts for ten minutes, " + resetAdvice,
		Command: "countersign agent show " + id,
	})
}

// adviceAfterLoss is for an absent agent, which may trust only authorities that the cluster has lost.
func (s *Service) adviceAfterLoss(x *checks.Report) string {
	const recent = 7 * 24 * time.Hour
	if !slices.ContainsFunc(s.cfg.State.History().Epochs, func(e epoch.Epoch) bool {
		return x.Now.Sub(e.Loss.At) < recent || (e.Cause.Discards() && x.Now.Sub(e.At) < recent)
	}) {
		return ""
	}
	return ". The cluster was rolled back to an earlier state, so a running agent may no longer trust the members. " +
		"In that case, " + resetAdvice
}
