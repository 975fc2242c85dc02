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
	return s.EntriesFor(func(string) bool { return true })
}

// EntriesFor is AllEntries for those with a SPIFFE ID, or template, that wanted accepts. The others are not decoded.
func (s *Store) EntriesFor(wanted func(spiffeID string) bool) iter.Seq[*identity.Entry] {
	return func(yield func(*identity.Entry) bool) {
		for p := range scan(s, func(v *view) iter.Seq[entryset.Packed] { return v.entries.All() }) {
			if wanted(p.SPIFFEID()) && !yield(p.Entry()) {
				return
			}
		}
	}
}

// AllAgents yields the agents, including banned ones, as AllEntries does.
func (s *Store) AllAgents() iter.Seq[*identity.Agent] {
	return scan(s, func(v *view) iter.Seq[*identity.Agent] { return maps.Values(v.agents) })
}

// scan releases the lock after each batch, because a write that waits for it would hold up issuance. A map may change
// between two steps of an iteration.
func scan[T any](s *Store, of func(*view) iter.Seq[T]) iter.Seq[T] {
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
