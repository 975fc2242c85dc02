package member

import (
	"context"
	"time"

	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// afterRecovery is called while this member leads.
func (m *member) afterRecovery(ctx context.Context) {
	if !m.data.RecoveryPending() {
		return
	}
	raise := task.Task{
		Name: "finish the recovery", Log: m.log, Backoff: retry.Backoff{Min: time.Second, Max: time.Second},
		Message: "cannot raise the trust bundle's sequence number after the recovery, so agents reject the bundle " +
			"for now; trying again",
	}
	raise.Every(ctx, time.Second, func(ctx context.Context) error {
		if m.store.Bundle().Sequence == 0 || m.store.Behind() {
			return nil
		}
		if err := m.beforeWrite(ctx); err != nil { // it begins the epoch, unless a write has already done so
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

// beforeWrite is raft.Config.BeforeAppend.
func (m *member) beforeWrite(ctx context.Context) error {
	s := m.serving.Load()
	if s == nil {
		return m.starting()
	}
	return s.BeforeWrite(ctx)
}
