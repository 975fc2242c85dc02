package authority

import (
	"context"
	"slices"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// supersede begins r while the running rotation still waits to revoke its old authority. The active authority is
// compromised, so r cannot wait for that. If the running rotation taints its authority, r takes over the revocation.
// Otherwise the users of that authority have no reason to hurry, and it stays trusted.
func (s *Service) supersede(ctx context.Context, running, r identity.Rotation,
	req *adminv1.RotateRequest) (*adminv1.Rotation, error) {
	if err := s.mayPrepare(r.Kind); err != nil {
		return nil, err
	}
	r.StartedAt = s.cfg.Clock.TimeOnRecord(ctx)
	r.PhaseAt = r.StartedAt
	r.Why += "; authority " + running.Old + ", which was being replaced, "
	if !running.Taint {
		r.Why += "is left to be revoked by hand (countersign bundle revoke)"
		return s.submitRotation(ctx, r, running.Revision, req.DryRun)
	}
	r.Why += "is revoked with it"
	if running.Compromised && req.UseDeadline == nil && postpones(running.UseDeadline, r.UseDeadline) {
		r.UseDeadline = running.UseDeadline
	}
	if a, ok := s.findAuthority(r.Kind, running.Old, ""); ok && a.State == identity.AuthorityRetiring && !req.DryRun {
		if err := s.taint(ctx, &running, a); err != nil { // the leader has not got to it yet
			return nil, err
		}
	}
	return s.submitRotation(ctx, r, running.Revision, req.DryRun)
}

// alsoRevoked returns the earlier tainted authorities that a rotation after a compromise revokes with its own.
func (s *Service) alsoRevoked(r *identity.Rotation) (all []*identity.Authority) {
	if !r.Compromised || r.Ended() {
		return nil
	}
	for _, a := range s.cfg.State.Authorities() {
		if a.Kind == r.Kind && a.State == identity.AuthorityTainted && a.ID != r.Old {
			all = append(all, &a)
		}
	}
	return all
}

// revokeGate waits for the users of a rotation's old authority, and of those that are revoked with it.
func (s *Service) revokeGate(ctx context.Context, r *identity.Rotation, old *identity.Authority) gate {
	g := s.cfg.Gates.settledUseGate(ctx, old).of(r)
	for _, a := range s.alsoRevoked(r) {
		more := s.cfg.Gates.useGate(ctx, a).of(r)
		g.svids, g.timed = g.svids+more.svids, g.timed || more.timed
		named := make(map[string]bool, len(g.waiting))
		for _, w := range g.waiting {
			named[w.name] = true
		}
		added := slices.DeleteFunc(more.waiting, func(w waiter) bool { return named[w.name] })
		g.waiting = append(g.waiting, added...)
		g.ready = max(g.ready-len(added), 0)
		g.total = g.ready + len(g.waiting)
	}
	return g
}
