package store

import (
	"fmt"
	"slices"

	"go.etcd.io/bbolt"
)

// maxHeld bounds the commands in a held transaction: bbolt gets slower the more keys it inserts in one.
const maxHeld = 256

// heldTx is a write transaction that outlasts its batch. A commit rewrites a dozen pages, and gives no durability: the
// file is discarded after a crash. So batches that only put entries share one, and reads of entries are answered from
// the view. A snapshot, and whoever else writes to the file, commits it first.
type heldTx struct {
	tx       *bbolt.Tx // nil after a failure: the store has stopped, and the file will never get the entries
	commands int
	entries  []string // the IDs that it has put; readers share the slice, so it is only appended to
}

// begin returns a copy of the held transaction, or begins one. The caller holds s.applying.
func (s *Store) begin() (heldTx, error) {
	if h := s.held.Load(); h != nil {
		return *h, nil
	}
	tx, err := s.db.Begin(true)
	if err != nil {
		return heldTx{}, fmt.Errorf("beginning a transaction: %w", err)
	}
	return heldTx{tx: tx}, nil
}

// end holds or commits the transaction of a batch. The caller holds s.applying.
func (s *Store) end(h heldTx, a *applier, commands int) error {
	h.commands += commands
	hold := !a.beyondEntries && h.commands < maxHeld
	for i := 0; hold && i < len(a.changes); i++ {
		r := a.changes[i].putEntry
		if hold = r != nil; hold {
			h.entries = append(h.entries, r.ID)
		}
	}
	if hold {
		s.held.Store(&h)
		return nil
	}
	err := h.tx.Commit()
	if err == nil {
		s.held.Store(nil)
	}
	return err
}

// commitHeld brings the file up to the view. If it cannot, the store stops. The caller holds s.applying.
func (s *Store) commitHeld() error {
	h := s.held.Load()
	if h == nil || h.tx == nil {
		return nil
	}
	if err := h.tx.Commit(); err != nil {
		err = fmt.Errorf("committing up to log entry %d: %w", s.applied, err)
		s.fail(err)
		return err
	}
	s.held.Store(nil)
	return nil
}

// fail stops the store after a transaction has failed and ended. The caller holds s.applying.
func (s *Store) fail(err error) {
	if h := s.held.Load(); h != nil {
		s.held.Store(&heldTx{entries: h.entries}) // listings still need them
	}
	s.discard = true
	s.stop(err)
}

// entryIDs is keys for entries, with those that the file does not show yet.
func (s *Store) entryIDs(after string, limit int) (page []string, next string) {
	h := s.held.Load() // before the file, which gets them before they leave here
	page, next = s.keys(kindEntry, after, limit)
	if h == nil {
		return page, next
	}
	for _, id := range h.entries {
		if id > after {
			page = append(page, id)
		}
	}
	slices.Sort(page)
	if page, limit = slices.Compact(page), pageSize(limit); len(page) > limit {
		return page[:limit], page[limit-1]
	}
	return page, next
}

// wipeLock is s.applying for a wipe, which makes transactions of its own.
type wipeLock struct{ s *Store }

func (w wipeLock) Lock() {
	w.s.applying.Lock()
	_ = w.s.commitHeld() // a failure stops the store, and the wipe is still due
}

func (w wipeLock) Unlock() { w.s.applying.Unlock() }
