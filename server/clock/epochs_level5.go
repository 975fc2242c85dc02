package clock

import (
	"context"
	"errors"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/revocation"
)

// raiseAtLevel5 does with two commands what an epoch does with one, and leaves no record. now may be zero.
func (s *Service) raiseAtLevel5(ctx context.Context, now time.Time) error {
	if !now.IsZero() {
		_, err := s.cfg.State.Revoke(ctx, revocation.RoutineFloor(now))
		if err != nil && !errors.Is(err, errors.ErrUnsupported) {
			return err
		}
	}
	to := max(s.cfg.State.Bundle().Sequence+identity.RecoveredBy, revocation.SequenceAt(now))
	return s.cfg.State.RaiseSequence(ctx, to)
}
