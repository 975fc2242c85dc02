// Package overlap indexes records that have two hierarchical names, such as an intention's source and destination. It
// finds the records whose names both overlap those of a query: each is the same, wider or narrower.
//
// A name that ends in "/" is a folder, and stands for all names that begin with it. A final "*" is ignored. The names
// "", "/" and "*" stand for everything.
package overlap

import (
	"cmp"
	"strings"

	"countersign.io/countersign/store/sortedset"
)

// Key identifies a record. ID tells apart the records with the same names.
type Key struct{ A, B, ID string }

type item[T any] struct {
	Key
	value T
}

// Index is for one writer, or for any number of readers.
type Index[T any] struct{ byA, byB *sortedset.Set[*item[T]] }

// New returns an empty index.
func New[T any]() *Index[T] {
	return &Index[T]{
		byA: sortedset.New(func(x, y *item[T]) int { return compare(x.A, y.A, x.B, y.B, x.ID, y.ID) }),
		byB: sortedset.New(func(x, y *item[T]) int { return compare(x.B, y.B, x.A, y.A, x.ID, y.ID) }),
	}
}

func compare(x1, y1, x2, y2, x3, y3 string) int {
	if c := strings.Compare(x1, y1); c != 0 {
		return c
	}
	return cmp.Or(strings.Compare(x2, y2), strings.Compare(x3, y3))
}

func normal(name string) string { return strings.TrimPrefix(strings.TrimSuffix(name, "*"), "/") }

func newItem[T any](k Key, value T) *item[T] {
	return &item[T]{Key{normal(k.A), normal(k.B), k.ID}, value}
}

// Put adds a record, or replaces the one with its key.
func (x *Index[T]) Put(k Key, value T) {
	it := newItem(k, value)
	x.byA.Put(it)
	x.byB.Put(it)
}

// Remove removes the record with the key, if there is one.
func (x *Index[T]) Remove(k Key) {
	it := newItem(k, *new(T))
	x.byA.Remove(it)
	x.byB.Remove(it)
}

// within reports whether a name is the other one, or lies in that folder.
func within(name, other string) bool {
	return name == other || isFolder(other) && strings.HasPrefix(name, other)
}

func isFolder(name string) bool { return name == "" || strings.HasSuffix(name, "/") }

// wider returns the folders that contain a name, the widest first, without the name itself.
func wider(name string) (out []string) {
	for i := range len(name) {
		if i == 0 || name[i-1] == '/' {
			out = append(out, name[:i])
		}
	}
	return out
}

// Find returns the records that overlap both names, those with a wider name first. It looks at no more than limit
// records, and complete is false if that was too few. Unless both names are folders, it looks only at what it returns.
func (x *Index[T]) Find(a, b string, limit int) (found []T, complete bool) {
	a, b = normal(a), normal(b)
	// scan takes the records from the key on, while they are in a range.
	scan := func(set *sortedset.Set[*item[T]], from Key, inRange func(Key) bool) {
		for it := range set.From(&item[T]{Key: from}) {
			if !inRange(it.Key) {
				return
			}
			if limit--; limit < 0 {
				return
			}
			found = append(found, it.value)
		}
	}
	widerB := wider(b)
	for _, folderA := range wider(a) {
		if !x.hasA(folderA) {
			continue
		}
		for _, folderB := range widerB {
			scan(x.byA, Key{A: folderA, B: folderB}, func(k Key) bool { return k.A == folderA && k.B == folderB })
		}
		scan(x.byA, Key{A: folderA, B: b}, func(k Key) bool { return k.A == folderA && within(k.B, b) })
	}
	for _, folderB := range widerB {
		scan(x.byB, Key{A: a, B: folderB}, func(k Key) bool { return k.B == folderB && within(k.A, a) })
	}
	// What remains lies within both names. If one of them is exact, these records are adjacent in its order.
	switch {
	case !isFolder(a):
		scan(x.byA, Key{A: a, B: b}, func(k Key) bool { return k.A == a && within(k.B, b) })
	case !isFolder(b):
		scan(x.byB, Key{A: a, B: b}, func(k Key) bool { return k.B == b && within(k.A, a) })
	default:
		return x.findInFolders(found, a, b, limit)
	}
	return found, limit >= 0
}

func (x *Index[T]) hasA(name string) bool {
	for it := range x.byA.From(&item[T]{Key: Key{A: name}}) {
		return it.A == name
	}
	return false
}

// findInFolders appends the records within both folders. It tries the second order if the first has too many records.
func (x *Index[T]) findInFolders(found []T, a, b string, limit int) (_ []T, complete bool) {
	try := func(set *sortedset.Set[*item[T]], from Key, inRange func(Key) bool) (out []T, complete bool) {
		left := limit
		for it := range set.From(&item[T]{Key: from}) {
			if !inRange(it.Key) {
				break
			}
			if left--; left < 0 {
				break
			}
			if within(it.A, a) && within(it.B, b) {
				out = append(out, it.value)
			}
		}
		return out, left >= 0
	}
	var more []T
	if a != "" || x.byA.Len() <= limit { // the empty name has all records
		more, complete = try(x.byA, Key{A: a}, func(k Key) bool { return within(k.A, a) })
	}
	if !complete {
		more, complete = try(x.byB, Key{B: b}, func(k Key) bool { return within(k.B, b) })
	}
	return append(found, more...), complete
}
