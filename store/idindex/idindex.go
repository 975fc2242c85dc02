// Package idindex finds the SPIFFE IDs, patterns and templates that overlap a given one, without comparing it with all.
//
// It is an inverted index with one sorted column for each path segment. A search needs to read only one column, and
// ends with the one that has the fewest matches. A tree of the segments would have to visit every branch below a
// placeholder, as in /ns/{k8s:ns}/sa/web.
//
// A search has no limit and never misses a record, so authorization can rest on it. It may return too much, because it
// ignores the text between two placeholders of one segment, and the end of a very long template. The caller therefore
// still applies its own test, such as identity.MayGive, to what it gets.
package idindex

import (
	"iter"
	"strconv"
	"strings"

	"countersign.io/countersign/store/sortedset"
)

// Index is for one writer, or for any number of readers. The zero value is empty.
type Index[T any] struct {
	groups map[string]*group[T] // by layout
}

// group has the records whose names have the same layout: as many segments, and as much fixed text around the open
// part of each. A search can therefore cut the text to look for out of its own segment.
type group[T any] struct {
	example Name
	columns []*sortedset.Set[cell[T]]
}

type record[T any] struct {
	name  Name
	key   string
	value T
}

// cell is the fixed text of one segment of a record. Without a record, it sorts before all others with its text.
type cell[T any] struct {
	text string
	*record[T]
}

func compareCells[T any](a, b cell[T]) int {
	switch order := strings.Compare(a.text, b.text); {
	case order != 0:
		return order
	case a.record == nil:
		return -1
	case b.record == nil:
		return 1
	}
	return strings.Compare(a.key, b.key)
}

func (n Name) layout() string {
	text := strconv.AppendBool(make([]byte, 0, 32), n.deeper)
	for _, s := range n.segments {
		text = append(text, '/')
		if s.open {
			text = strconv.AppendInt(text, int64(len(s.head)), 10)
			text = strconv.AppendInt(append(text, '*'), int64(len(s.tail)), 10)
		}
	}
	return string(text)
}

// Add adds a record. No other record of the index may have its key.
func (x *Index[T]) Add(n Name, key string, value T) {
	if len(n.segments) == 0 {
		return
	}
	if x.groups == nil {
		x.groups = map[string]*group[T]{}
	}

	layout := n.layout()
	g := x.groups[layout]
	if g == nil {
		g = &group[T]{example: n}
		for range n.segments {
			g.columns = append(g.columns, sortedset.New(compareCells[T]))
		}
		x.groups[layout] = g
	}

	r := &record[T]{n, key, value}
	for i, s := range n.segments {
		g.columns[i].Put(cell[T]{s.head + s.tail, r})
	}
}

// Remove removes the record that was added with this name and key, if there is one.
func (x *Index[T]) Remove(n Name, key string) {
	layout := n.layout()
	g := x.groups[layout]
	if g == nil {
		return
	}

	r := &record[T]{key: key}
	for i, s := range n.segments {
		g.columns[i].Remove(cell[T]{s.head + s.tail, r})
	}
	if g.columns[0].Empty() {
		delete(x.groups, layout)
	}
}

// Overlapping yields the records that may share an ID with the name, each once and in no order.
func (x *Index[T]) Overlapping(n Name) iter.Seq[T] {
	return func(yield func(T) bool) {
		seen := map[*record[T]]bool{}
		for r := range x.candidates(n) {
			if !r.name.fitsSegments(n) || seen[r] {
				continue
			}
			seen[r] = true
			if !yield(r.value) {
				return
			}
		}
	}
}

// Any reports whether one of the overlapping records passes the test.
func (x *Index[T]) Any(n Name, test func(T) bool) bool {
	for value := range x.Overlapping(n) {
		if test(value) {
			return true
		}
	}
	return false
}

// candidates yields every record that a search reads. It may repeat some.
func (x *Index[T]) candidates(n Name) iter.Seq[*record[T]] {
	return func(yield func(*record[T]) bool) {
		if len(n.segments) == 0 {
			return
		}
		for _, g := range x.groups {
			if g.example.fitsLength(n) && !g.search(n, yield) {
				return
			}
		}
	}
}

// search reads the columns in turn, and further in each round, until it has read all matches of one. It so costs a
// small multiple of the best column, without knowing which that is. It reports false as soon as yield does.
func (g *group[T]) search(n Name, yield func(*record[T]) bool) bool {
	for limit := 4; ; limit *= 4 {
		for i := min(len(g.columns), len(n.segments)) - 1; i >= 0; i-- {
			text, exact := n.segments[i].textIn(g.example.segments[i])
			left := limit
			for c := range g.columns[i].From(cell[T]{text: text}) {
				if !strings.HasPrefix(c.text, text) || (exact && c.text != text) {
					break
				}
				if !yield(c.record) {
					return false
				}
				left--
				if left == 0 {
					break
				}
			}
			if left > 0 {
				return true
			}
		}
	}
}

// textIn returns the text of the cells that can overlap s, in a column whose segments have the layout of stored. Unless
// it is exact, the cells only begin with it.
func (s segment) textIn(stored segment) (text string, exact bool) {
	head, tail := len(stored.head), len(stored.tail)
	switch {
	case !stored.open:
		return s.head, !s.open
	case s.open || len(s.head) < head+tail:
		return s.head[:min(len(s.head), head)], false
	}
	return s.head[:head] + s.head[len(s.head)-tail:], true
}
