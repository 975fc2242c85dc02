package store

import (
	"cmp"
	"fmt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/store/txn"
)

// try runs a command on this member's state and rolls it back. It returns the command's refusal, or txn.ErrTried.
func (s *Store) try(cmd []byte) error {
	return s.rolledBack(func(a *applier) error {
		raw, err := a.apply(raft.Entry{Index: a.index, Data: cmd})
		if err != nil {
			return fmt.Errorf("trying the change: %w", err)
		}
		return cmp.Or(decodeResult(raw, nil), txn.ErrTried)
	})
}

// rolledBack gives run an applier for the next log index, and discards all that it does.
func (s *Store) rolledBack(run func(*applier) error) error {
	s.applying.Lock()
	defer s.applying.Unlock()
	tx, err := s.db.Begin(true)
	if err != nil {
		return fmt.Errorf("%w: trying the changes: %v", identity.ErrUnavailable, err)
	}
	defer func() { _ = tx.Rollback() }()
	a, err := newApplier(tx, s.td, s.view.rules)
	if err != nil {
		return err
	}
	defer a.undoRules()
	a.index, a.undo = s.applied+1, []func(){}
	return run(a)
}
