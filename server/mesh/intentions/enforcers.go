package intentions

import (
	"context"
	"maps"
	"slices"
	"time"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
)

const (
	// enforceTime is how long a member waits for its agents to acknowledge a revocation. It is below statusTime.
	enforceTime = 2 * time.Second
	// namedChunk is how many old proxies end a message.
	namedChunk = 500
	// anyRevision asks about the agents and no particular revocation. 0 would ask another question.
	anyRevision = 1
)

// Enforcers asks every member which agents and proxies have the revocation with this revision.
func (s *Service) Enforcers(ctx context.Context, revision uint64) livesvids.Enforcers {
	agents, silent := s.askEnforcers(ctx, revision)
	out := countEnforcers(agents)
	out.SilentMembers = silent
	return out
}

// Enforcements asks every member which of its connected agents have proxies that take no revocations at all. It also
// returns the members that did not answer.
func (s *Service) Enforcements(ctx context.Context) (outdated []livesvids.Enforcement, silent []string) {
	agents, silent := s.askEnforcers(ctx, anyRevision)
	for _, id := range slices.Sorted(maps.Keys(agents)) {
		if a := agents[id]; len(a.GetOldProxies()) > 0 {
			outdated = append(outdated, livesvids.Enforcement{Agent: id, OldProxies: a.OldProxies})
		}
	}
	return outdated, silent
}

func (s *Service) askEnforcers(ctx context.Context,
	revision uint64) (map[string]*memberv1.DeliveriesResponse_Agent, []string) {
	agents := map[string]*memberv1.DeliveriesResponse_Agent{} // nil: away
	for _, a := range s.cfg.ActiveAgents() {
		agents[a.ID] = nil
	}

	req := &memberv1.DeliveriesRequest{Revocation: revision}
	silent := s.askDeliveries(ctx, req, func(_ string, part *memberv1.DeliveriesResponse) {
		for _, a := range part.Agents {
			if !agents[a.Id].GetHas() { // an agent that has just moved is known to two members
				agents[a.Id] = a
			}
		}
	})
	return agents, silent
}

func countEnforcers(agents map[string]*memberv1.DeliveriesResponse_Agent) (out livesvids.Enforcers) {
	behind := func(l livesvids.Laggard) {
		out.BehindCount++
		if len(out.Behind) < livesvids.MaxLaggards {
			out.Behind = append(out.Behind, l)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(agents)) {
		a, kind := agents[id], "agent"
		if access.IsPodID(id) {
			kind = "sidecar"
		}
		switch {
		case a == nil:
			behind(livesvids.Laggard{Kind: kind, Name: id, Why: "it is disconnected, and gets the revocation when it " +
				"reconnects"})
		case !a.Has:
			behind(livesvids.Laggard{
				Kind: kind, Name: id, Why: "it is connected, but has not confirmed the revocation " +
					"yet",
			})
		default:
			out.Agents, out.Proxies = out.Agents+1, out.Proxies+int(a.Proxies)
		}
		for _, proxy := range a.GetOldProxies() {
			behind(livesvids.Laggard{Kind: "proxy", Name: proxy, Agent: id,
				Why: "it is an Envoy with RBAC or without include_peer_certificate"})
		}
	}
	return out
}

// sendEnforcement describes this member's agents.
func (s *Service) sendEnforcement(ctx context.Context, revision uint64,
	send func(*memberv1.DeliveriesResponse) error) error {
	ctx, cancel := peers.WithinDeadline(ctx, enforceTime)
	defer cancel()
	part, named := &memberv1.DeliveriesResponse{}, 0
	for _, e := range s.cfg.Enforcement(ctx, revision) {
		if len(part.Agents) >= agentChunk || named >= namedChunk {
			if err := send(part); err != nil {
				return err
			}
			part, named = &memberv1.DeliveriesResponse{}, 0
		}
		part.Agents = append(part.Agents, &memberv1.DeliveriesResponse_Agent{
			Id: e.Agent, Has: e.Has, Connected: true, Proxies: e.Proxies, OldProxies: e.OldProxies,
		})
		named += len(e.OldProxies)
	}
	return send(part)
}
