// Package entryset holds all entries in memory, and finds those that match a workload.
//
// Each entry is one string, which is decoded for each read. As structs, entries would be a dozen objects each, and
// every garbage collection would follow their pointers: with 100,000 entries, a tenth of a busy member's CPU.
package entryset

import (
	"cmp"
	"iter"
	"maps"
	"slices"

	"countersign.io/countersign/identity"
)

// Set is for one writer, or for any number of readers.
type Set struct {
	byID  map[string]Packed // the key is a part of the value
	tree  *node
	facts *factIndex
	names *nameIndex
	named *node // the entries that need something that may be unknown, without the selectors for that
}

// New returns an empty set.
func New() *Set {
	return &Set{
		byID: make(map[string]Packed), tree: newTree(), facts: newFactIndex(), names: newNameIndex(), named: newTree(),
	}
}

// Len is the number of entries.
func (x *Set) Len() int { return len(x.byID) }

// Add adds an entry whose ID the set does not have. Its selectors must be sorted and unique.
func (x *Set) Add(created uint64, e *identity.Entry) {
	p := pack(created, e)
	x.byID[p.id()] = p
	x.tree.insert(p, nil)
	x.facts.insert(e)
	x.names.insert(p)
	if e.NeedsWhatMayBeUnknown() {
		x.named.insert(certainPart(e), nil)
	}
}

// Remove removes the entry with the ID and returns it; nil if there is none.
func (x *Set) Remove(id string) *identity.Entry {
	p, ok := x.byID[id]
	if !ok {
		return nil
	}
	e := p.Entry()
	delete(x.byID, id)
	x.tree.remove(p)
	x.facts.remove(e)
	x.names.remove(p)
	if e.NeedsWhatMayBeUnknown() {
		x.named.remove(certainPart(e))
	}
	return e
}

// Get returns the entry with the ID.
func (x *Set) Get(id string) (Packed, bool) {
	p, ok := x.byID[id]
	return p, ok
}

// All yields the entries in no order. The set may change between two steps, as a map may.
func (x *Set) All() iter.Seq[Packed] { return maps.Values(x.byID) }

// Match appends the entries whose selectors are all among sel, in no order. sel must be sorted.
func (x *Set) Match(found []Packed, sel []identity.Selector) []Packed {
	x.tree.visit(sel, func(p Packed) bool {
		found = append(found, p)
		return true
	})
	return found
}

// MatchUpTo is Match that stops after limit entries, which must be at least one.
func (x *Set) MatchUpTo(sel []identity.Selector, limit int) (found []Packed) {
	x.tree.visit(sel, func(p Packed) bool {
		found = append(found, p)
		return len(found) < limit
	})
	return found
}

// OldestFirst decodes the entries in the order in which they were created, and those of one transaction by ID. It sorts
// the slice.
func OldestFirst(found []Packed) []*identity.Entry {
	slices.SortFunc(found, func(a, b Packed) int {
		if order := cmp.Compare(a.created(), b.created()); order != 0 {
			return order
		}
		return cmp.Compare(a.id(), b.id())
	})
	out := make([]*identity.Entry, len(found))
	for i, p := range found {
		out[i] = p.Entry()
	}
	return out
}
