package member

import (
	"context"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/state/featurelevel"
	"countersign.io/countersign/member/datadir"
	"countersign.io/countersign/store"
)

// This file serves clusters below level 6, which have no epochs.

// beginHistory goes by the time at every level, and RecoveredBy covers a slow clock.
func (m *member) beginHistory(ctx context.Context, w *store.Writer, after uint64) error {
	now := m.hooks.now()
	least := max(after+identity.RecoveredBy, revocation.SequenceAt(now))
	_, err := revocation.BeginHistory(ctx, w, m.store.Level(), now, least)
	return err
}

// justRestored reports whether agents may hold revocations that no member knows, so that every SVID needs a mark.
func (m *member) justRestored(now time.Time) bool {
	return m.store.Level() < featurelevel.Epochs &&
		now.Before(revocation.MissedUntil(datadir.RestoredAt(m.store.Revision()), m.c.MaxStaleness))
}
