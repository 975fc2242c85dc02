package authority

import (
	"context"
	"fmt"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/rpc"
)

// A scheduled rotation waits for its date during a third of every authority's life, so it must not block an operator.

// waitsForDate reports whether a scheduled rotation is not due to activate its authority yet.
func (s *Service) waitsForDate(r *identity.Rotation) bool {
	return !r.Ended() && r.Phase != identity.RotationRevoke && s.cfg.Now().Before(r.NotBefore)
}

// busy reports whether a rotation of the kind is under way, and does more than wait for its date.
func (s *Service) busy(kind identity.AuthorityKind) bool {
	r, ok := s.rotation(kind)
	return ok && !r.Ended() && !s.waitsForDate(&r)
}

// takeOver makes room for an operator's rotation, if a scheduled one only waits for its date. It discards the prepared
// key, which may be months old, is in the backups since then, and was made with the settings of that time.
//
// A crash after this step leaves an ordinary rollback, after which the schedule begins again by itself.
func (s *Service) takeOver(ctx context.Context, kind identity.AuthorityKind) error {
	r, ok := s.rotation(kind)
	if !ok || !s.waitsForDate(&r) {
		return nil
	}
	_, err := s.abandon(ctx, r, "taken over by "+rpc.CallOf(ctx).Name(), false)
	return err
}

// discardedKey names the key that takeOver would discard. An operator who prepared that key has probably published it,
// so only then is there something to do, which stops --strict. The schedule's own key is younger than its rotation.
func (s *Service) discardedKey(kind identity.AuthorityKind, dry bool) []*adminv1.TrustHolder {
	r, _ := s.rotation(kind)
	a, ok := s.findAuthority(kind, r.New, "")
	if !ok || !s.waitsForDate(&r) {
		return nil
	}

	h := rollout.Status{
		Holder: rollout.Holder{Kind: rollout.Discarded, Name: a.ID}, State: rollout.CannotKnow,
		Why: "this command discards that authority, which the schedule prepared, and replaces it with a new one",
	}
	if a.PreparedAt.Before(r.StartedAt) {
		h.Why = "this command discards that authority, which an operator prepared, and replaces it with a new one"
		h.Todo = "copy the new bundle to those clients, because the prepared authority is discarded"
		if dry {
			h.Todo += ". To sign with the prepared authority instead, run: `countersign bundle activate --kind " +
				string(kind) + "`"
		}
	}
	return rollout.ToWire([]rollout.Status{h})
}

// activateByHand activates a prepared authority for an operator, who then also chooses when the old one is revoked. So
// it first ends a scheduled rotation that waits for its date. After a crash in between, the key is still prepared.
func (s *Service) activateByHand(ctx context.Context, a *identity.Authority) error {
	if r, ok := s.rotation(a.Kind); ok && s.waitsForDate(&r) {
		r.New, r.Why = "", "taken over by "+rpc.CallOf(ctx).Name()
		if err := s.enterPhase(ctx, r, identity.RotationRolledBack); err != nil {
			return fmt.Errorf("ending the scheduled rotation: %w", err)
		}
	}
	return s.activate(ctx, a, false)
}

// abandon ends a rotation whose new authority has not signed.
func (s *Service) abandon(ctx context.Context, r identity.Rotation, why string, dry bool) (*adminv1.Rotation, error) {
	// Drop the authority first, because the state allows only one of dropping and activating it. The leader ends a
	// rotation whose authority is gone. A key of another algorithm must go even if the rotation does not name it yet.
	fresh, made := s.findAuthority(r.Kind, r.New, identity.AuthorityPrepared)
	if made && (r.New != "" || fresh.Algorithm() == r.Algorithm) && !dry {
		if err := s.dropAuthority(ctx, fresh); err != nil {
			return nil, fmt.Errorf("cannot remove the new authority (%w). If it became active in the meantime, "+
				"run the command again", err)
		}
	}
	back := r
	back.Phase, back.PhaseAt, back.Why = identity.RotationRolledBack, s.cfg.Clock.TimeOnRecord(ctx), why
	out, err := s.submitRotation(ctx, back, r.Revision, dry)
	if err == nil || s.cfg.ReadBarrier(ctx) != nil {
		return out, err
	}
	now, ok := s.rotation(r.Kind)
	if ok && now.StartedAt.Equal(r.StartedAt) && now.Phase == identity.RotationRolledBack {
		return s.rotationToWire(ctx, now), nil
	}
	return out, err
}
