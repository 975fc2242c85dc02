package authority

import (
	"context"
	"fmt"
	"slices"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/rpc"
)

// supersede begins r while the running rotation still waits to revoke its old authority. The active authority is
// compromised, so r cannot wait for that, and takes over the revocation.
func (s *Service) supersede(ctx context.Context, running, r identity.Rotation,
	req *adminv1.RotateRequest) (*adminv1.Rotation, error) {
	if err := s.mayPrepare(r.Kind); err != nil {
		return nil, err
	}
	r.StartedAt = s.cfg.Clock.TimeOnRecord(ctx)
	r.PhaseAt = r.StartedAt
	r.Why += "; authority " + running.Old + ", which was being replaced, is revoked with it" + s.reusedKeyNote(r.Kind)
	if running.Compromised && req.UseDeadline == nil && postpones(running.UseDeadline, r.UseDeadline) {
		r.UseDeadline = running.UseDeadline
	}
	a, ok := s.findAuthority(r.Kind, running.Old, "")
	if ok && running.Taint && a.State == identity.AuthorityRetiring && !req.DryRun {
		if err := s.taint(ctx, &running, a); err != nil { // the leader has not got to it yet
			return nil, err
		}
	}
	return s.submitRotation(ctx, r, running.Revision, req.DryRun)
}

// compromiseReason is the reason for a rotation that an admin begins because a key was stolen.
func compromiseReason(ctx context.Context, id string) string {
	return "authority " + id + " is compromised, says " + rpc.CallOf(ctx).Name()
}

// reusedKeyNote returns an addition to that reason if the rotation will activate a key that exists already.
func (s *Service) reusedKeyNote(kind identity.AuthorityKind) string {
	a, ok := s.findAuthority(kind, "", identity.AuthorityPrepared)
	if !ok || whyUnusable(a, s.cfg.Now()) != "" {
		return ""
	}
	return "; the new authority " + a.ID + " was prepared earlier, so the members already held its key. If an " +
		"attacker controlled a member, wait until the new authority signs, and then replace it too: `countersign " +
		"authority taint --now --kind " + string(kind) + "`"
}

// rotationToRevoke returns the rotation that revokes a compromised authority which no longer signs. Its Revision is
// that of the record which it replaces.
//
// A kind has one rotation at a time. An ordinary one that has not activated its authority yet gives way, because it may
// wait for months, and hurrying it would taint the active authority without a reason. Its authority stays prepared.
func (s *Service) rotationToRevoke(ctx context.Context, a *identity.Authority, why string,
	use time.Duration) (identity.Rotation, error) {
	last, ok := s.rotation(a.Kind)
	running := ok && !last.Ended()
	if running && (last.Taint || last.Phase == identity.RotationRevoke) {
		if !last.Compromised {
			last.Why = reasonInstead(&last, why+s.reusedKeyNote(a.Kind))
		}
		return s.dated(ctx, asEmergency(last, use)), nil
	}
	active, ok := s.findAuthority(a.Kind, "", identity.AuthorityActive)
	if !ok {
		return last, fmt.Errorf("%w: there is no active %s authority yet. Try again shortly",
			identity.ErrUnavailable, a.Kind)
	}
	r := s.dated(ctx, asEmergency(identity.Rotation{
		Kind: a.Kind, Old: a.ID, New: active.ID, Phase: identity.RotationRevoke, Why: why,
		Revision: last.Revision,
	}, use))
	if running {
		r.Why += "; this interrupted the rotation of the active authority. If you had started that rotation, repeat " +
			"it afterwards: `countersign bundle rotate --kind " + string(a.Kind) + "`"
	}
	return r, nil
}

// affectedRotation reports what happens to a running ordinary rotation when next takes its place.
func (s *Service) affectedRotation(next *identity.Rotation) []*adminv1.TrustHolder {
	running, ok := s.rotation(next.Kind)
	if !ok || running.Ended() || running.Compromised {
		return nil
	}
	why := "this taint interrupts the rotation, and that authority keeps signing"
	if next.Old == running.Old {
		why = "this taint turns it into an emergency rotation, so that authority is tainted and revoked too"
	}
	return rollout.ToWire([]rollout.Status{{
		Holder: rollout.Holder{Kind: rollout.Rotation, Name: running.Old}, State: rollout.NotYet, Why: why,
	}})
}

// alsoRevoked returns the earlier authorities that a rotation after a compromise taints and revokes with its own.
//
// These are all that no longer sign and are still trusted, such as those that renewals below an upstream leave. Every
// member holds their keys, so an attacker who took one key from a member or a backup has them too. The rotation's new
// authority is not among them, even if a renewal has retired it since.
func (s *Service) alsoRevoked(r *identity.Rotation) (all []*identity.Authority) {
	if !r.Compromised || r.Ended() {
		return nil
	}
	for _, a := range s.cfg.State.Authorities() {
		retired := a.State == identity.AuthorityRetiring && a.ID != r.New
		if a.Kind == r.Kind && a.ID != r.Old && (retired || a.State == identity.AuthorityTainted) {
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

// asEmergency returns the rotation as one after a compromise, whose old authority is in use for at most that long. It
// only ever shortens a deadline. The result must be dated.
func asEmergency(r identity.Rotation, use time.Duration) identity.Rotation {
	r = withoutUnpublishedChange(r)
	if !r.Taint { // agents have had no reason to renew yet
		r.PhaseAt = time.Time{}
	}
	r.Taint, r.Compromised, r.NotBefore = true, true, time.Time{}
	if postpones(urgentAckDeadline, r.AckDeadline) {
		r.AckDeadline = urgentAckDeadline
	}
	if postpones(use, r.UseDeadline) {
		r.UseDeadline = use
	}
	return r
}

// dated lets a rotation and its phase begin now, unless they have begun already.
func (s *Service) dated(ctx context.Context, r identity.Rotation) identity.Rotation {
	if r.PhaseAt.IsZero() {
		r.PhaseAt = s.cfg.Clock.TimeOnRecord(ctx)
	}
	if r.StartedAt.IsZero() {
		r.StartedAt = r.PhaseAt
	}
	return r
}
