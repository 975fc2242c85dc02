package store

import (
	"iter"
	"maps"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/entryset"
)

// AllEntries yields the entries in no order. It yields each entry that does not change meanwhile exactly once.
// The caller holds no lock.
func (s *Store) AllEntries() iter.Seq[*identity.Entry] {
	return scan(s, func(v *view) iter.Seq[entryset.Packed] { return v.entries.All() }, entryset.Packed.Entry)
}

// AllAgents yields the agents, including banned ones, as AllEntries does.
func (s *Store) AllAgents() iter.Seq[*identity.Agent] {
	return scan(s, func(v *view) iter.Seq[*identity.Agent] { return maps.Values(v.agents) },
		func(a *identity.Agent) *identity.Agent { return a })
}

// scan releases the lock after each batch, because a write that waits for it would hold up issuance. A map may change
// between two steps of an iteration.
func scan[R, T any](s *Store, of func(*view) iter.Seq[R], value func(R) T) iter.Seq[T] {
	return func(yield func(T) bool) {
		batch := make([]R, 0, 256)
		flush := func() bool {
			s.mu.RUnlock()
			for _, x := range batch {
				if !yield(value(x)) {
					return false
				}
			}
			batch = batch[:0]
			return true
		}
		s.mu.RLock()
		for r := range of(s.view) {
			if batch = append(batch, r); len(batch) == cap(batch) {
				if !flush() {
					return
				}
				s.mu.RLock()
			}
		}
		flush()
	}
}
