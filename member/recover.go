package member

import (
	"context"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/retry"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/store"
)

// levelRecover is the level from which on the sequence can be raised; a cluster of one gets there by itself.
const levelRecover = 3

// levelRevoke is the level from which on there are revocations.
const levelRevoke = 5

// afterRecovery is called while this member leads.
func (m *member) afterRecovery(ctx context.Context, w *store.Writer) {
	if !m.data.RecoveryPending() {
		return
	}
	for {
		b := m.store.Bundle()
		if m.store.Level() >= levelRecover && b.Sequence > 0 && !m.store.Behind() {
			to, err := m.beginHistory(ctx, w, b.Sequence)
			if err == nil {
				err = m.data.FinishRecovery()
			}
			if err == nil {
				m.log.Info("the bundle goes on above all that the lost members can have published", "sequence", to)
				return
			}
			m.log.Warn("cannot raise the bundle's sequence after the recovery, and agents refuse the bundle until "+
				"then: trying again",
				"error", err)
		}
		if !retry.Sleep(ctx, time.Second) {
			return
		}
	}
}

// beginHistory puts the marks of revocations and the bundle's sequence above those of a history that is lost, and
// returns the new sequence. The time in microseconds exceeds any earlier one. RecoveredBy covers a slow clock.
func (m *member) beginHistory(ctx context.Context, w *store.Writer, after uint64) (uint64, error) {
	now := m.hooks.now()
	if m.store.Level() >= levelRevoke {
		if _, err := w.Revoke(ctx, revocation.NewFloor(now)); err != nil {
			return 0, err
		}
	}
	to := max(after+identity.RecoveredBy, uint64(max(now.UnixMicro(), 0)))
	return to, w.RaiseSequence(ctx, to)
}
