package push

import "iter"

// watchSet is a set of workloads. Most selectors and entries belong to a single workload, and a map for each would cost
// memory and the collector's time. The zero value is empty.
type watchSet struct {
	one  *watch
	more map[*watch]struct{}
}

func (s watchSet) len() int {
	if s.one != nil {
		return len(s.more) + 1
	}
	return len(s.more)
}

func (s watchSet) has(w *watch) bool {
	_, ok := s.more[w]
	return ok || s.one == w
}

func (s *watchSet) add(w *watch) {
	switch {
	case s.has(w):
	case s.one == nil:
		s.one = w
	case s.more == nil:
		s.more = map[*watch]struct{}{w: {}}
	default:
		s.more[w] = struct{}{}
	}
}

func (s *watchSet) remove(w *watch) {
	if s.one == w {
		s.one = nil
	} else {
		delete(s.more, w)
	}
	if s.one == nil && len(s.more) == 1 { // as after an agent has reconnected, when it had two streams for a moment
		for s.one = range s.more {
			delete(s.more, s.one)
		}
	}
	if len(s.more) == 0 {
		s.more = nil
	}
}

// set adds or removes a workload.
func (s *watchSet) set(w *watch, in bool) {
	if in {
		s.add(w)
	} else {
		s.remove(w)
	}
}

func (s watchSet) all() iter.Seq[*watch] {
	return func(yield func(*watch) bool) {
		if s.one != nil && !yield(s.one) {
			return
		}
		for w := range s.more {
			if !yield(w) {
				return
			}
		}
	}
}
