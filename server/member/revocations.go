package member

import (
	"context"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// A restore takes the state back to before the newest revocations. So a member also keeps them in a file, enforces
// those from its start, and puts back into the state what that lacks.

// markSVID is ca.Config.Mark.
func (m *member) markSVID(id spiffeid.ID) (uint64, error) {
	mark, err := m.store.Revocations().MarkFor(id, m.hooks.now())
	return uint64(mark), err
}

func (m *member) loadRevocations() error {
	kept, err := m.data.LoadRevocations()
	m.savedRevocations = kept
	m.store.AssumeRevocations(kept.Unexpired(m.hooks.now()))
	return err
}

// saveRevocations needs savingKnown. It drops only what has expired, because the state may be being rebuilt.
func (m *member) saveRevocations() error {
	var news []revocation.Record
	now := m.hooks.now()
	for r := range m.store.Revocations().All() {
		if m.savedRevocations.IsNews(r) && now.Before(r.ExpiresAt) {
			news = append(news, *r)
		}
	}
	next := m.savedRevocations.With(news...).Unexpired(now)
	if next == m.savedRevocations {
		return nil
	}
	if err := m.data.SaveRevocations(next); err != nil {
		return err
	}
	m.savedRevocations = next
	return nil
}

// restoreRevocations returns once the state has all that loadRevocations found, or ctx has ended.
func (m *member) restoreRevocations(ctx context.Context) {
	if m.store.Revocations().Len() == 0 || !m.server.AwaitLevel(ctx) {
		return
	}
	const message = "cannot restore the revocations that are missing from the cluster's state; trying again"
	waits := retry.Backoff{Min: 100 * time.Millisecond, Max: 5 * time.Second}
	restore := task.Task{Name: "restore lost revocations", Log: m.log, Message: message, Backoff: waits}
	restore.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		if m.node.ReadBarrier(ctx) != nil { // the lack of a leader is reported elsewhere
			return waits.Next(), nil
		}
		if err := m.putBackRevocations(ctx); err != nil {
			return 0, err
		}
		m.store.AssumeRevocations(nil)
		return 0, task.ErrFinished
	})
}

func (m *member) putBackRevocations(ctx context.Context) error {
	writer, n := m.store.Writer(m.node), 0
	for r := range m.store.Revocations().Unexpired(m.hooks.now()).All() {
		stored, ok := m.store.Revocation(r.Key())
		lost := !ok || stored.Revision < r.Revision || r.AddsPeopleTo(stored)
		if !lost {
			continue
		}
		if err := writer.RestoreRevocation(ctx, *r); err != nil {
			return err
		}
		n++
	}
	if n > 0 {
		m.log.Info("restored revocations that were missing from the cluster's state", "revocations", n)
	}
	return nil
}
