// Package sortedset keeps values in order, for range queries on the in-memory indexes. The values lie in sorted chunks,
// so a change moves at most one chunk's values.
package sortedset

import (
	"iter"
	"slices"
	"sort"
)

// maxChunk is the length above which a chunk is split.
const maxChunk = 128

// Set is for one writer, or for any number of readers.
type Set[T any] struct {
	compare func(a, b T) int
	chunks  [][]T // none is empty
}

// New returns an empty set. Two values for which compare returns 0 are the same member.
func New[T any](compare func(a, b T) int) *Set[T] { return &Set[T]{compare: compare} }

// seek returns the position of the first value that is not below v. If there is none, chunk is len(s.chunks).
func (s *Set[T]) seek(v T) (chunk, i int, found bool) {
	chunk = sort.Search(len(s.chunks), func(c int) bool { return s.compare(s.chunks[c][len(s.chunks[c])-1], v) >= 0 })
	if chunk < len(s.chunks) {
		i, found = slices.BinarySearchFunc(s.chunks[chunk], v, s.compare)
	}
	return chunk, i, found
}

// Put adds a value, or replaces the one that is equal to it.
func (s *Set[T]) Put(v T) {
	c, i, found := s.seek(v)
	switch {
	case found:
		s.chunks[c][i] = v
		return
	case len(s.chunks) == 0:
		s.chunks = [][]T{nil}
	case c == len(s.chunks):
		c, i = c-1, len(s.chunks[c-1])
	}
	chunk := slices.Insert(s.chunks[c], i, v)
	if s.chunks[c] = chunk; len(chunk) > maxChunk {
		half := len(chunk) / 2
		s.chunks = slices.Replace(s.chunks, c, c+1, slices.Clone(chunk[:half]), slices.Clone(chunk[half:]))
	}
}

// Remove removes the value that is equal to v, if there is one.
func (s *Set[T]) Remove(v T) {
	c, i, found := s.seek(v)
	if !found {
		return
	}
	if s.chunks[c] = slices.Delete(s.chunks[c], i, i+1); len(s.chunks[c]) == 0 {
		s.chunks = slices.Delete(s.chunks, c, c+1)
	}
}

// Empty reports whether the set has no values.
func (s *Set[T]) Empty() bool { return len(s.chunks) == 0 }

// Len returns the number of values.
func (s *Set[T]) Len() (n int) {
	for _, chunk := range s.chunks {
		n += len(chunk)
	}
	return n
}

// From yields the values that are not below v, in order.
func (s *Set[T]) From(v T) iter.Seq[T] {
	return func(yield func(T) bool) {
		for c, i, _ := s.seek(v); c < len(s.chunks); c, i = c+1, 0 {
			for _, next := range s.chunks[c][i:] {
				if !yield(next) {
					return
				}
			}
		}
	}
}
