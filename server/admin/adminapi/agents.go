package adminapi

import (
	"cmp"
	"context"
	"fmt"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
)

// ListAgents lists agents by SPIFFE ID. It asks the other members about them if the request says so.
func (s *Service) ListAgents(ctx context.Context, req *adminv1.ListRequest) (*adminv1.ListAgentsResponse, error) {
	limit, err := pageSize(req)
	if err != nil {
		return nil, err
	}
	agents, next := s.cfg.State.Agents(req.PageToken, limit)
	resp := &adminv1.ListAgentsResponse{NextPageToken: next}
	for _, a := range agents {
		resp.Agents = append(resp.Agents, s.agentToWire(a))
	}
	if req.Status {
		s.whereaboutsForPage(ctx, req.PageToken == "", next == "").describe(resp.Agents...)
	}
	return resp, nil
}

// GetAgent returns one agent's record and what the members know of its stream.
func (s *Service) GetAgent(ctx context.Context, req *adminv1.NameRequest) (*adminv1.Agent, error) {
	a, ok := s.cfg.State.Agent(req.Name)
	if !ok {
		return nil, unknownAgent(req.Name, false)
	}
	out := s.agentToWire(a)
	s.askWhereabouts(ctx).describe(out)
	return out, nil
}

// unknownAgent has advice for both a mistyped name and an evicted agent, because the cluster keeps no record that
// would tell them apart.
func unknownAgent(name string, toBan bool) error {
	advice := "If the agent was evicted, only the audit log knows it: `countersign audit query --on NAME`"
	if toBan {
		advice = "If the agent was evicted, it cannot be banned, so revoke each SPIFFE ID of its workloads: " +
			"`countersign revocation create --id ID`. To find those IDs, run: `countersign audit query --action " +
			"issue. --who NAME`"
	}
	return fmt.Errorf("%w: agent %.200q. To list the agents, run: `countersign agent list`. %s",
		identity.ErrNotFound, name, advice)
}

func (s *Service) agentToWire(a *identity.Agent) *adminv1.Agent {
	out, st := api.AgentToWire(a), s.cfg.Push.AgentStatus(a.ID)
	out.Connected, out.Version, out.Workloads = st.Connected, st.Version, uint32(st.Workloads)
	out.Name, out.Address = cmp.Or(out.Name, st.Hostname), cmp.Or(st.Address, out.Address)
	if _, with := s.cfg.State.BannedWith(a); with {
		out.Banned = true
	}
	out.AckedRevision, out.AckedBundleSequence = st.Revision, st.Sequence
	return out
}

// agents returns the kind of agents. An admin's only update is a ban, and a deletion is an eviction.
func (s *Service) agents(endBan bool) *write.Kind[identity.Agent] {
	type agent = identity.Agent
	return &write.Kind[agent]{
		Table: "agents", Key: func(a *agent) string { return a.ID },
		Revision: func(r *agent) uint64 { return r.Revision },
		Call: func(old, next *agent) (string, any) {
			if next == nil {
				return adminv1.Admin_EvictAgent_FullMethodName, &adminv1.NameRequest{Name: old.ID, Banned: endBan}
			}
			return adminv1.Admin_BanAgent_FullMethodName, &adminv1.NameRequest{Name: old.ID}
		},
		Plan: func(_ context.Context, r *effects.Report, old, next *agent) (write.Write[agent], error) {
			switch {
			case next != nil:
				r.Summarize("agent %s would be banned, and could not attest again", old.ID)
				if old.Banned {
					r.Summarize("the agent is already banned")
				}
				s.warnOfUpstream(r, "this agent's workloads")
				return func(ctx context.Context) (agent, error) { return agent{}, s.banMachine(ctx, r, old) }, nil
			case old.Banned && !endBan:
				return nil, fmt.Errorf("%w: agent %s is banned, and evicting it would lift the ban. If that is "+
					"intended, run: `countersign agent evict --banned %s`",
					identity.ErrPrecondition, old.ID, old.ID)
			case old.Banned:
				r.Summarize("agent %s would not be banned any more", old.ID)
			default:
				r.Summarize("agent %s would be evicted, and would have to attest again", old.ID)
			}
			if endBan {
				return write.ByKey[agent](s.cfg.State.EndBan, old.ID), s.checkOwnBan(old)
			}
			return write.ByKey[agent](s.cfg.State.EvictAgent, old.ID), nil
		},
	}
}

// changeAgent bans or evicts an agent. Its response has no place for warnings, so a caller gets them by api.EffectsKey.
func (s *Service) changeAgent(ctx context.Context, doing string, req *adminv1.NameRequest, ban bool) error {
	old, err := write.Find(ctx, s.cfg.Writes, req.Name, s.cfg.State.Agent)
	if old == nil {
		return cmp.Or(err, unknownAgent(req.Name, ban))
	}
	rpc.About(ctx, "", nodenames.Details(old)...)

	var next *identity.Agent
	if ban {
		next = new(*old)
		next.Banned = true
	}
	if _, _, err := write.Commit(ctx, s.cfg.Writes, s.agents(req.Banned), old, next); err != nil {
		return fmt.Errorf("%s agent %q: %w", doing, req.Name, err)
	}
	return nil
}

// BanAgent keeps an agent out for good.
func (s *Service) BanAgent(ctx context.Context, req *adminv1.NameRequest) (*adminv1.Empty, error) {
	if err := s.changeAgent(ctx, "banning", req, true); err != nil {
		return nil, err
	}
	s.cfg.Log.Info("agent banned", "agent", req.Name)
	return &adminv1.Empty{}, nil
}

// EvictAgent makes an agent attest again, and ends a ban if it is asked to.
func (s *Service) EvictAgent(ctx context.Context, req *adminv1.NameRequest) (*adminv1.Empty, error) {
	doing, done := "evicting", "agent evicted"
	if req.Banned {
		doing, done = "lifting the ban of", "agent evicted, and not banned any more"
	}
	if err := s.changeAgent(ctx, doing, req, false); err != nil {
		return nil, err
	}
	s.cfg.Log.Info(done, "agent", req.Name)
	return &adminv1.Empty{}, nil
}

// checkOwnBan refuses to unban an agent that is shut out by another agent's ban.
func (s *Service) checkOwnBan(a *identity.Agent) error {
	if other, with := s.cfg.State.BannedWith(a); with && !a.Banned {
		return fmt.Errorf("%w: agent %s is not banned itself, but shares a machine with the banned agent %s. To "+
			"evict the banned agent and lift its ban, run: `countersign agent evict --banned %s`",
			identity.ErrPrecondition, a.ID, other, other)
	}
	return nil
}
