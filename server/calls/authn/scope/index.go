package scope

import (
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// This file pairs records with scopes, without comparing each with each. A scope can hold a record only if they share a
// key: an ID pattern or a secret's prefix. For an entry, one alternative must also be among its selectors. Either
// condition alone may be true of all teams, so a search goes by the one that leaves fewer candidates.

// keysOf returns the ID patterns or prefixes of which a scope needs one to hold the record, and an entry's selectors.
func keysOf(record any) (keys []string, sel []identity.Selector) {
	switch r := record.(type) {
	case *identity.Entry:
		return keysOfID(r.SPIFFEID, r.Selectors), r.Selectors
	case *identity.ACMEAccount:
		return keysOfID(r.SPIFFEID, nil), nil
	case *identity.Intention:
		return patternsOf(string(r.To)), nil
	case *secret.Policy:
		keys = []string{secret.Root, r.Prefix}
		for i := range len(r.Prefix) - 1 {
			if r.Prefix[i] == '/' {
				keys = append(keys, r.Prefix[:i+1])
			}
		}
	}
	return keys, nil
}

func keysOfID(template string, sel []identity.Selector) []string {
	id, _ := fill(template, sel) // no scope has the empty ID of a malformed template
	return patternsOf(id)
}

func patternsOf(id string) (keys []string) {
	for _, p := range identity.PatternsOf(id) {
		keys = append(keys, string(p))
	}
	return keys
}

func keysOfScope(s *identity.Scope) []string {
	keys := slices.Clone(s.Secrets)
	for _, p := range s.IDs {
		keys = append(keys, string(p))
	}
	return keys
}

// positions maps a key to the positions in a slice of the items that have it.
type positions[K comparable] map[K][]int

func (p positions[K]) add(position int, keys ...K) {
	for _, key := range keys {
		p[key] = append(p[key], position)
	}
}

func (p positions[K]) count(keys ...K) (n int) {
	for _, key := range keys {
		n += len(p[key])
	}
	return n
}

// having returns the positions of the items with any of the keys, in no order and perhaps repeated.
func (p positions[K]) having(keys ...K) (found []int) {
	for _, key := range keys {
		found = append(found, p[key]...)
	}
	return found
}

// rarest needs at least one key.
func (p positions[K]) rarest(keys []K) K {
	return slices.MinFunc(keys, func(a, b K) int { return len(p[a]) - len(p[b]) })
}

// pick returns the items at the positions, each once and in their order.
func pick[T any](items []T, at []int) (picked []T) {
	slices.Sort(at)
	for _, i := range slices.Compact(at) {
		picked = append(picked, items[i])
	}
	return picked
}

// Index finds the scopes of a Set that concern a record. Its results have the order of the Set.
type Index struct {
	all        Set
	byKey      positions[string]
	bySelector positions[identity.Selector] // each scope is under the rarest one of each alternative
}

// NewIndex indexes the scopes.
func NewIndex(all Set) *Index {
	x := &Index{all: all, byKey: positions[string]{}, bySelector: positions[identity.Selector]{}}
	uses := positions[identity.Selector]{}
	for i, s := range all {
		x.byKey.add(i, keysOfScope(s)...)
		uses.add(i, s.Selectors...)
	}
	for i, s := range all {
		for _, sel := range s.Alternatives() {
			x.bySelector.add(i, uses.rarest(sel))
		}
	}
	return x
}

// For returns the scopes that may hold a record for which NameOf has a name. For that record, their Holds, Holding and
// Manages answer as those of the whole Set do.
func (x *Index) For(record any) Set {
	keys, sel := keysOf(record)
	if len(sel) > 0 && x.bySelector.count(sel...) < x.byKey.count(keys...) {
		return pick(x.all, x.bySelector.having(sel...))
	}
	return pick(x.all, x.byKey.having(keys...))
}

// OwnerOfIDs is that of the Set.
func (x *Index) OwnerOfIDs(e *identity.Entry) *identity.Scope {
	return Set(pick(x.all, x.byKey.having(keysOfID(e.SPIFFEID, e.Selectors)...))).OwnerOfIDs(e)
}

// WithWorkload returns the scopes that have every workload with the selectors.
func (x *Index) WithWorkload(sel []identity.Selector) Set {
	return slices.DeleteFunc(pick(x.all, x.bySelector.having(sel...)), func(s *identity.Scope) bool {
		return !hasWorkloads(s, sel)
	})
}

// Records finds the records that lie within a scope.
type Records struct {
	all          []any
	entriesByKey positions[string]
	othersByKey  positions[string]
	bySelector   positions[identity.Selector]
}

// NewRecords indexes records for which NameOf has a name.
func NewRecords(all []any) *Records {
	x := &Records{all, positions[string]{}, positions[string]{}, positions[identity.Selector]{}}
	for i, record := range all {
		keys, sel := keysOf(record)
		if len(sel) == 0 {
			x.othersByKey.add(i, keys...)
			continue
		}
		x.entriesByKey.add(i, keys...)
		x.bySelector.add(i, sel...)
	}
	return x
}

// Within returns the records that the scope holds, in the order in which they were given.
func (x *Records) Within(s *identity.Scope) []any {
	return slices.DeleteFunc(x.candidates(s), func(record any) bool { return !(Set{s}).Holds(record) })
}

func (x *Records) candidates(s *identity.Scope) []any {
	keys := keysOfScope(s)
	found := x.othersByKey.having(keys...)
	var rarest []identity.Selector
	for _, sel := range s.Alternatives() {
		rarest = append(rarest, x.bySelector.rarest(sel))
	}
	if x.bySelector.count(rarest...) < x.entriesByKey.count(keys...) {
		return pick(x.all, append(found, x.bySelector.having(rarest...)...))
	}
	return pick(x.all, append(found, x.entriesByKey.having(keys...)...))
}
