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

// beginHistory returns the new sequence. It goes by the time at every level, and RecoveredBy covers a slow clock.
func (m *member) beginHistory(ctx context.Context, w *store.Writer, after uint64) (uint64, error) {
	now := m.hooks.now()
	least := max(after+identity.RecoveredBy, revocation.SequenceAt(now))
	return revocation.BeginHistory(ctx, w, m.store.Level(), now, least)
}
