package controller

import (
	"strings"

	"countersign.io/countersign/identity"
)

// templates finds those ID templates that could come to the same ID as another one, without looking at all. It is a
// tree of the paths' segments. The zero value is empty.
type templates[T any] struct{ root segment[T] }

type segment[T any] struct {
	plain map[string]*segment[T] // the next ones, as they are written
	open  map[string]*segment[T] // those with a placeholder
	here  map[string]T           // the templates that end here, by their keys
}

func (s *segment[T]) next(part string) map[string]*segment[T] {
	if strings.Contains(part, "{") {
		return s.open
	}
	return s.plain
}

func (t *templates[T]) put(template, key string, v T) {
	at := &t.root
	for _, part := range pathOf(template) {
		if at.plain == nil {
			at.plain, at.open = map[string]*segment[T]{}, map[string]*segment[T]{}
		}
		all := at.next(part)
		if all[part] == nil {
			all[part] = &segment[T]{}
		}
		at = all[part]
	}
	if at.here == nil {
		at.here = map[string]T{}
	}
	at.here[key] = v
}

func (t *templates[T]) drop(template, key string) { t.root.drop(pathOf(template), key) }

func (s *segment[T]) drop(path []string, key string) (empty bool) {
	if len(path) == 0 {
		delete(s.here, key)
	} else if all := s.next(path[0]); all[path[0]] != nil && all[path[0]].drop(path[1:], key) {
		delete(all, path[0])
	}
	return len(s.here)+len(s.plain)+len(s.open) == 0
}

// overlapping calls f with all that could give an ID which the template gives too.
func (t *templates[T]) overlapping(template string, f func(T)) {
	t.root.overlapping(pathOf(template), func(s *segment[T]) { s.each(f) })
}

// within calls f with all that could give an ID which the pattern matches.
func (t *templates[T]) within(p identity.Pattern, f func(T)) {
	if base, prefix := strings.CutSuffix(string(p), "/*"); prefix {
		t.root.overlapping(pathOf(base), func(s *segment[T]) { s.eachBelow(f) })
	} else {
		t.overlapping(base, f)
	}
}

func (s *segment[T]) each(f func(T)) {
	for _, v := range s.here {
		f(v)
	}
}

func (s *segment[T]) eachBelow(f func(T)) {
	for _, all := range []map[string]*segment[T]{s.plain, s.open} {
		for _, next := range all {
			next.each(f)
			next.eachBelow(f)
		}
	}
}

func (s *segment[T]) overlapping(path []string, f func(*segment[T])) {
	if len(path) == 0 {
		f(s)
		return
	}
	if part := path[0]; !strings.Contains(part, "{") {
		if next := s.plain[part]; next != nil {
			next.overlapping(path[1:], f)
		}
	} else {
		for other, next := range s.plain {
			if mayEqual(other, part) {
				next.overlapping(path[1:], f)
			}
		}
	}
	for other, next := range s.open {
		if mayEqual(other, path[0]) {
			next.overlapping(path[1:], f)
		}
	}
}
