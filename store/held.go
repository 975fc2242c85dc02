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
	tx       *bbolt.Tx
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
	if h.commands += commands; a.beyondEntries || h.commands >= maxHeld {
		defer s.held.Store(nil)
		return h.tx.Commit()
	}
	for _, c := range a.changes {
		h.entries = append(h.entries, c.putEntry.ID)
	}
	s.held.Store(&h)
	return nil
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

// wholeFile is s.applying for whoever needs the file to have all that the view has, or writes to it outside a batch.
type wholeFile struct{ s *Store }

// Lock commits the held transaction. If it cannot, the store stops.
func (w wholeFile) Lock() {
	s := w.s
	s.applying.Lock()
	if h := s.held.Load(); h != nil {
		defer s.held.Store(nil)
		if err := h.tx.Commit(); err != nil {
			s.discard = true
			s.stop(fmt.Errorf("committing up to log entry %d: %w", s.applied, err))
		}
	}
}

func (w wholeFile) Unlock() { w.s.applying.Unlock() }
