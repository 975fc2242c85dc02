package store

import (
	"iter"

	"countersign.io/countersign/identity"
)

// AllEntries yields the entries in no order, and copies nothing. It yields each entry that does not change meanwhile
// exactly once. The caller holds no lock.
func (s *Store) AllEntries() iter.Seq[*identity.Entry] {
	return scan(s, func(v *view) map[string]*entryRecord { return v.entries },
		func(r *entryRecord) *identity.Entry { return &r.Entry })
}

// AllAgents yields the agents, including banned ones, as AllEntries does.
func (s *Store) AllAgents() iter.Seq[*identity.Agent] {
	return scan(s, func(v *view) map[string]*identity.Agent { return v.agents },
		func(a *identity.Agent) *identity.Agent { return a })
}

// scan releases the lock after each batch, because a write that waits for it would hold up issuance. A map may change
// between two steps of an iteration.
func scan[R, T any](s *Store, of func(*view) map[string]R, value func(R) T) iter.Seq[T] {
	return func(yield func(T) bool) {
		batch := make([]T, 0, 256)
		flush := func() bool {
			s.mu.RUnlock()
			for _, x := range batch {
				if !yield(x) {
					return false
				}
			}
			batch = batch[:0]
			return true
		}
		s.mu.RLock()
		for _, r := range of(s.view) {
			if batch = append(batch, value(r)); len(batch) == cap(batch) {
				if !flush() {
					return
				}
				s.mu.RLock()
			}
		}
		flush()
	}
}
