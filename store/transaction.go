package store

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/entryset"
	"countersign.io/countersign/store/txn"
)

// A transaction is one command that holds other commands, its steps. They share one log index, so reads and watchers
// see all of them or none. Steps that do not fit into one command are staged first, in parts that have no effect.
// After a crash between two parts, the next staged transaction removes what is left.

// partBytes is the size at which a part is full, well below maxCommandBytes.
const partBytes = 1 << 20

// addStep adds a command to a transaction.
func addStep(t *txn.Txn, d conditionalData, now time.Time, data any) error {
	typ := d.Type
	raw, err := json.Marshal(data)
	if err == nil {
		d.Data = raw
		raw, err = json.Marshal(step{d, now.UTC()})
	}
	switch {
	case err != nil:
		return fmt.Errorf("%w: encoding %s: %v", identity.ErrInvalid, typ, err)
	case len(raw) > partBytes:
		return fmt.Errorf("%w: one record in this change (%s) is too large (%d bytes, the limit is %d). Make that "+
			"record smaller",
			identity.ErrInvalid, typ, len(raw), partBytes)
	}
	t.Steps = append(t.Steps, raw)
	return nil
}

// split divides the steps into parts. There is at least one.
func (w *Writer) split(t *txn.Txn) (parts [][]json.RawMessage, _ error) {
	start, size, total := 0, 0, 0
	for i, s := range t.Steps {
		if size+len(s) > partBytes {
			parts, start, size = append(parts, t.Steps[start:i]), i, 0
		}
		size, total = size+len(s), total+len(s)
	}
	if len(t.Steps) > txn.MaxSteps || total > txn.MaxBytes {
		return nil, fmt.Errorf("%w: too much to apply at once (%d changes and %d MiB, the limits are %d changes and "+
			"%d MiB). Apply the changes in smaller parts",
			identity.ErrInvalid, len(t.Steps), total>>20, txn.MaxSteps, txn.MaxBytes>>20)
	}
	return append(parts, t.Steps[start:]), nil
}

// CommitTxn applies all steps in order, or none. It checks all preconditions before the first step. A conflict or a
// refused step is no error: see txn.Result. ctx must not carry a transaction.
func (w *Writer) CommitTxn(ctx context.Context, t *txn.Txn) (txn.Result, error) {
	parts, err := w.split(t)
	if err != nil {
		return txn.Result{}, err
	}
	id, staged := rand.Text(), len(parts)-1
	for i, part := range parts[:staged] {
		res, err := propose[txn.Result](ctx, w, stageTransaction, time.Time{},
			transactionData[json.RawMessage]{ID: id, Staged: i, Steps: part})
		if err != nil || res.Conflict != "" {
			return res, err
		}
	}
	return propose[txn.Result](ctx, w, transaction, time.Time{},
		transactionData[json.RawMessage]{ID: id, Staged: staged, Steps: parts[staged], Since: t.Since})
}

// maxTrials is how often a large trial begins before it gives up.
const maxTrials = 5

// TryTxn returns what CommitTxn would, by running the steps on this member's state and rolling them back.
//
// The member applies no command meanwhile, and any reader can ask for a trial. So a trial of more than one part gives
// way to whoever waits for the state, and begins again. If that keeps happening, it returns txn.ErrInterrupted.
func (w *Writer) TryTxn(ctx context.Context, t *txn.Txn) (res txn.Result, err error) {
	parts, err := w.split(t)
	if err != nil {
		return res, err
	}
	steps := make([]step, len(t.Steps))
	for i, raw := range t.Steps {
		if err := ctx.Err(); err != nil {
			return res, err
		}
		if err := decodeStrict(raw, &steps[i]); err != nil {
			return res, fmt.Errorf("reading step %d: %w", i, err)
		}
	}

	interrupt := func() error {
		if err := ctx.Err(); err != nil {
			return err
		}
		if len(parts) > 1 && w.store.applying.wanted() {
			return txn.ErrInterrupted
		}
		return nil
	}
	for range maxTrials {
		err = w.store.rolledBack(func(a *applier) (err error) {
			res, err = a.runSteps(t.Since, steps, func() error {
				a.changes = a.changes[:0] // a trial publishes none of them, so they need not fill the memory
				return interrupt()
			})
			return err
		})
		if !errors.Is(err, txn.ErrInterrupted) {
			break
		}
	}
	return res, err
}

// ReadTogether runs read while no command is applied, so that all its reads are of the revision that it returns.
// read must be brief, and must not write.
func (s *Store) ReadTogether(read func()) (revision uint64) {
	s.applying.Lock()
	defer s.applying.Unlock()
	read()
	return s.applied
}

// EntriesByAge returns all entries in the order of Match: the earliest created first.
func (s *Store) EntriesByAge() []*identity.Entry {
	s.mu.RLock()
	all := make([]entryset.Packed, 0, s.view.entries.Len())
	for p := range s.view.entries.All() {
		all = append(all, p)
	}
	s.mu.RUnlock()
	return entryset.OldestFirst(all)
}
