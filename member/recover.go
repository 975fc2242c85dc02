package member

import (
	"context"
	"time"

	"countersign.io/countersign/internal/state/featurelevel"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/store"
)

// afterRecovery is called while this member leads.
func (m *member) afterRecovery(ctx context.Context, w *store.Writer) {
	if !m.data.RecoveryPending() {
		return
	}
	raise := task.Task{
		Name: "finish the recovery", Log: m.log, Backoff: retry.Backoff{Min: time.Second, Max: time.Second},
		Message: "cannot raise the trust bundle's sequence number after the recovery, so agents reject the bundle " +
			"for now; trying again",
	}
	raise.Every(ctx, time.Second, func(ctx context.Context) error {
		b := m.store.Bundle()
		if m.store.Level() < featurelevel.RaiseSequence || b.Sequence == 0 || m.store.Behind() {
			return nil
		}
		if err := m.beginRecoveredEpoch(ctx, w, b.Sequence); err != nil {
			return err
		}
		if err := m.data.FinishRecovery(); err != nil {
			return err
		}
		m.log.Info("recovery finished; raised the trust bundle's sequence number so that agents accept the bundle",
			"sequence", m.store.Bundle().Sequence)
		return task.ErrFinished
	})
}

// beginRecoveredEpoch returns once that epoch has begun, which the first write of any kind brings about.
func (m *member) beginRecoveredEpoch(ctx context.Context, w *store.Writer, after uint64) error {
	if m.store.Level() < featurelevel.Epochs {
		return m.beginHistory(ctx, w, after)
	}
	return m.beforeWrite(ctx)
}

// beforeWrite is raft.Config.BeforeAppend.
func (m *member) beforeWrite(ctx context.Context) error {
	s := m.serving.Load()
	if s == nil {
		return m.starting()
	}
	return s.BeforeWrite(ctx)
}
