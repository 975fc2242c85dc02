package authority

import (
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/cluster/clock"
)

// An authority can expire while there is no leader, and one made by a clock that was ahead is not valid yet. Nothing is
// issued while such an authority is active, so the leader replaces it at once, without a gate.

// rollbackGrace is how long the second write of a rollback may take before the leader makes it.
const rollbackGrace = time.Minute

// whyUnusable explains why an authority cannot sign at now; empty: it can. NotBefore may be ahead by clock.Tolerance.
func whyUnusable(a *identity.Authority, now time.Time) string {
	switch {
	case a.NotBefore.After(now.Add(clock.Tolerance)):
		return "is not valid before " + a.NotBefore.UTC().Format(time.RFC3339)
	case now.Add(identity.MinTTL).After(a.NotAfter):
		return "ended at " + a.NotAfter.UTC().Format(time.RFC3339)
	}
	return ""
}

// revive replaces an active authority that cannot sign, and reports whether it acted. It prefers the previous
// authority, which all parties trust, and otherwise starts a rotation. The leader may fail after any step: the next one
// finds a usable authority or repeats the steps.
func (s *Service) revive(ctx context.Context, kind identity.AuthorityKind) (bool, error) {
	active, ok := s.findAuthority(kind, "", identity.AuthorityActive)
	if !ok || s.cfg.Rotating.Manual || whyUnusable(active, s.cfg.Now()) == "" {
		return false, nil
	}
	now, err := s.cfg.Clock.TimeToAdd(ctx)
	if err != nil {
		return false, err
	}
	if err := s.cfg.ReadBarrier(ctx); err != nil { // another leader may have done it already
		return false, fmt.Errorf("confirming that this member is still the leader: %w", err)
	}
	active, ok = s.findAuthority(kind, "", identity.AuthorityActive)
	if !ok || whyUnusable(active, now) == "" {
		return false, nil
	}
	r, begun := s.rotation(kind)
	if begun = begun && !r.Ended(); begun && r.Compromised {
		return false, nil // that rotation must first revoke the compromised authority
	}
	next := identity.Rotation{
		Kind: kind, Old: active.ID, StartedAt: now, PhaseAt: now, NotBefore: now,
		Why: "authority " + active.ID + " " + whyUnusable(active, now),
	}
	rev := uint64(0)
	if begun {
		rev = r.Revision
	}
	if back := s.previousAuthority(kind, now); back != nil {
		// First record which authority must be revoked later.
		if next.New, next.Phase = back.ID, identity.RotationRevoke; !begun || r.New != next.New || r.Old != next.Old ||
			r.Phase != next.Phase {
			if _, err := s.putRotation(ctx, next, rev); err != nil {
				return false, err
			}
		}
		return true, s.activate(ctx, back, true)
	}
	// see scheduleRotation
	outside := kind == identity.AuthorityX509 && (s.cfg.Upstream != nil || s.cfg.Keys.X509Key != nil)
	if outside || begun && r.Phase != identity.RotationRevoke {
		return false, nil // or the rotation that is under way replaces it
	}
	next.Phase = identity.RotationPrepare
	if begun {
		next.Why += fmt.Sprintf("; authority %s, which was being replaced, stays until its end", r.Old)
	}
	_, err = s.putRotation(ctx, next, rev)
	return true, err
}

// previousAuthority returns the authority that signed last before the active one, if it is usable for a while yet.
func (s *Service) previousAuthority(kind identity.AuthorityKind, now time.Time) (out *identity.Authority) {
	for _, a := range s.cfg.State.Authorities() {
		left := a.NotAfter.Sub(a.NotBefore) / 20
		if a.Kind != kind || a.State != identity.AuthorityRetiring || whyUnusable(&a, now) != "" ||
			now.Add(left).After(a.NotAfter) || s.distrustsChain(&a) {
			continue
		}
		if (out == nil || a.ActivatedAt.After(out.ActivatedAt)) && s.cfg.Gates.keyOpens(&a) {
			out = &a
		}
	}
	return out
}

// wentBack reports whether a rotation's old authority has been active again for rollbackGrace without an update of the
// rotation.
func (s *Service) wentBack(r *identity.Rotation, old *identity.Authority) bool {
	fresh, ok := s.findAuthority(r.Kind, r.New, "")
	if !ok || old.State != identity.AuthorityActive ||
		fresh.State != identity.AuthorityRetiring && fresh.State != identity.AuthorityTainted {
		return false
	}
	return s.cfg.Clock.SinceObserved("back to "+old.ID, r.PhaseAt) >= rollbackGrace
}

// usablePrepared returns a prepared authority that can sign. It drops those that must not sign, and unusable ones
// if the time is known.
func (s *Service) usablePrepared(ctx context.Context, kind identity.AuthorityKind) (*identity.Authority, bool, error) {
	for _, a := range s.cfg.State.Authorities() {
		if a.Kind != kind || a.State != identity.AuthorityPrepared {
			continue
		}
		if !s.mustNotSign(&a) {
			if whyUnusable(&a, s.cfg.Now()) == "" {
				return &a, true, nil
			}
			if now, err := s.cfg.Clock.KnownTime(ctx); err != nil || whyUnusable(&a, now) == "" {
				continue
			}
		}
		if err := s.dropAuthority(ctx, &a); err != nil {
			return nil, false, err
		}
	}
	return nil, false, nil
}
