package rules

import (
	"context"
	"slices"

	memberv1 "countersign.io/countersign/api/member/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/internal/mesh/egress"
)

// EgressSupport asks every member whether it, its connected agents and their proxies know the namespace label
// countersign.io/egress.
func (s *Service) EgressSupport(ctx context.Context) egress.Support {
	all := egress.Support{Agents: map[string]*egress.Agent{}}
	all.SilentMembers = s.askAboutAgents(ctx, anyRevision, func(member string, part *memberv1.DeliveriesResponse) {
		addEgressSupport(&all, member, part)
	})
	all.OldMembers = slices.Compact(slices.Sorted(slices.Values(all.OldMembers)))
	return all
}

func addEgressSupport(all *egress.Support, member string, part *memberv1.DeliveriesResponse) {
	if !part.KnowsEgressLabel {
		all.OldMembers = append(all.OldMembers, member)
		return
	}
	for _, a := range part.Agents {
		hasReported := a.Has || a.TooOld // An agent that has only just connected has said nothing yet.
		switch {
		case a.Egress != nil:
			all.Agents[a.Id] = &egress.Agent{OldPods: a.Egress.OldPods}
		case hasReported && all.Agents[a.Id] == nil:
			all.Agents[a.Id] = nil
		}
	}
}

func egressToWire(a *egress.Agent) *meshv1.EgressSupport {
	if a == nil {
		return nil
	}
	return &meshv1.EgressSupport{OldPods: a.OldPods}
}
