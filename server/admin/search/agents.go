package search

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
)

type lagging = adminv1.ListLaggingAgentsResponse_Lagging

// ListLaggingAgents lists the agents that lack the current bundle, or that no member is connected to. Unlike
// countersign check it gives them no time, so an agent that is just restarting appears.
func (s *Service) ListLaggingAgents(ctx context.Context,
	req *adminv1.ListLaggingAgentsRequest) (*adminv1.ListLaggingAgentsResponse, error) {
	limit, err := limitOf(req.Limit, 20, 1000)
	if err != nil {
		return nil, err
	}
	ctx, cancel := peers.WithinDeadline(ctx, askTime)
	defer cancel()
	resp := &adminv1.ListLaggingAgentsResponse{BundleSequence: s.cfg.State.Bundle().Sequence}
	census := s.cfg.Census(ctx, identity.AuthorityX509, "")
	away := "not connected to any member"
	for _, member := range slices.Sorted(maps.Keys(census.Failed)) {
		resp.Gaps = append(resp.Gaps, "member "+member+" did not answer, so its agents count as not connected")
		away = "not connected to any member that answered"
	}
	agents := s.cfg.Access.ActiveAgents()
	superseded := node.Superseded(agents)
	for _, a := range agents {
		p, because := census.Parties[a.ID], away
		if superseded[a.ID] && !p.Connected {
			continue
		}
		if resp.Total++; p.Connected {
			if resp.Connected++; p.Sequence >= resp.BundleSequence {
				continue
			}
			because = fmt.Sprintf("has bundle sequence %d, needs %d", p.Sequence, resp.BundleSequence)
		}
		resp.Agents = append(resp.Agents, &lagging{
			Id: a.ID, Connected: p.Connected, BundleSequence: p.Sequence, SeenAt: api.TimeToWire(p.Seen),
			Because: because, KubeCluster: a.KubeCluster, KubeNode: a.KubeNode,
			Name:    identity.AgentName(a.Name, a.KubeNode, a.CommonName(), p.Hostname),
			Address: cmp.Or(p.Address, a.Address),
		})
	}
	slices.SortFunc(resp.Agents, func(a, b *lagging) int {
		return cmp.Or(trueFirst(a.Connected, b.Connected), strings.Compare(a.Id, b.Id))
	})
	resp.Lagging, resp.Agents = uint32(len(resp.Agents)), resp.Agents[:min(len(resp.Agents), limit)]
	return resp, nil
}
