package admission

import (
	"context"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks/failures"
)

// attestJoin spends the token. The same write stores the agent and its persistent key, so a crash cannot waste the
// token.
func (s *Service) attestJoin(ctx context.Context, r node.Request) (identity.Agent, error) {
	secret, lasting := r.Begin.GetJoinToken(), r.Begin.LastingKey
	if err := node.CheckSecret(secret); err != nil {
		return identity.Agent{}, err
	}
	if len(lasting) > 0 {
		if _, err := identity.ParseLastingKey(lasting); err != nil {
			return identity.Agent{}, err
		}
	}
	now, hash := s.cfg.Now(), node.HashSecret(secret)
	token, ok := s.cfg.State.JoinToken(hash)
	if !ok { // this member may not have heard of it yet
		if err := s.cfg.ReadBarrier(ctx); err != nil {
			return identity.Agent{}, err
		}
		if token, ok = s.cfg.State.JoinToken(hash); !ok {
			return identity.Agent{}, access.ErrNoToken
		}
	}
	if a, err := node.JoinAgent(s.cfg.TrustDomain, token, now); err == nil {
		rpc.About(ctx, a.ID) // a second use of its token belongs to that agent's story
	}
	// this refusal is final, so it needs no leader, write or attempt record
	if err := token.Admits(identity.JoinAgent, now); err != nil {
		return identity.Agent{}, err
	}
	a, err := node.JoinAgent(s.cfg.TrustDomain, token, now)
	if err != nil {
		return identity.Agent{}, err
	}
	failures.Accepted(ctx, a)
	details := audit.Details{{Key: "join_token", Value: token.ID}}
	if old, err := spiffeid.FromString(token.Replaces); err == nil {
		// A block covers only the old ID, so the machine would escape it.
		if block := s.cfg.State.Revocations().Blocks(old, now); block != nil {
			return identity.Agent{}, block.BlockError(old)
		}
		details = append(details, audit.Detail{Key: "replaces", Value: token.Replaces})
	}
	if len(lasting) > 0 {
		a.Key = lasting
		details = append(details, keyDetail(lasting))
	}
	s.describe(ctx, &a, r)
	if err := s.auditAdmission(ctx, &a, details...); err != nil {
		return identity.Agent{}, err
	}
	replaced, _ := s.cfg.State.Agent(token.Replaces)
	a, err = s.cfg.State.AdmitAgent(ctx, now, hash, a)
	if err == nil && replaced != nil {
		s.auditEviction(ctx, replaced, token.ID)
	}
	return a, err
}

// auditEviction ends the replaced agent's story in the audit log, as an admin's eviction would.
func (s *Service) auditEviction(ctx context.Context, old *identity.Agent, token string) {
	e := s.cfg.RPC.EventOfPart(ctx, adminv1.Admin_EvictAgent_FullMethodName, &adminv1.NameRequest{Name: old.ID})
	e.Outcome = audit.OK
	e.Details = append(nodenames.Details(old), audit.Detail{Key: "join_token", Value: token})
	_ = s.cfg.RPC.Record(context.WithoutCancel(ctx), e) // it is too late to refuse, and the attempt is on record
}
