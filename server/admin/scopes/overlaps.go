package scopes

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
)

// overlapIndex finds the scopes that overlap one without comparing it with all. Two scopes can overlap only if an own
// key of one is among the wider keys of the other.
type overlapIndex struct {
	all        []identity.Scope
	uses       map[identity.Selector]int
	own, wider map[string][]int // positions in all, ascending
}

func indexOverlaps(all []identity.Scope) *overlapIndex {
	x := &overlapIndex{all: all, uses: map[identity.Selector]int{}, own: map[string][]int{}, wider: map[string][]int{}}
	for _, s := range all {
		for _, sel := range s.Selectors {
			x.uses[sel]++
		}
	}
	for i := range all {
		own, wider := x.keys(&all[i])
		for key := range own {
			x.own[key] = append(x.own[key], i)
		}
		for key := range wider {
			x.wider[key] = append(x.wider[key], i)
		}
	}
	return x
}

// keys returns keys for what a scope has, and for everything that includes any of that.
func (x *overlapIndex) keys(s *identity.Scope) (own, wider map[string]bool) {
	own, wider = map[string]bool{}, map[string]bool{}
	addPath := func(key string, parts []string) {
		wider[key] = true
		for _, part := range parts {
			if part != "" && part != "*" {
				key += "/" + part
				wider[key] = true
			}
		}
		own[key] = true
	}
	for _, id := range s.IDs {
		addPath("id", strings.Split(string(id), "/"))
	}
	for _, name := range s.Secrets {
		addPath("secret", strings.Split(name, "/"))
	}
	for _, name := range s.DNSNames {
		labels := strings.Split(name, ".")
		slices.Reverse(labels)
		addPath("dns", labels)
	}
	for _, sel := range s.Selectors {
		wider[string(sel)] = true
	}
	for _, sel := range s.Alternatives() { // a narrower scope has all of them, so the rarest is enough
		rarest := slices.MinFunc(sel, func(a, b identity.Selector) int { return x.uses[a] - x.uses[b] })
		own[string(rarest)] = true
	}
	return own, wider
}

// overlapping returns the first maxOverlaps other scopes that share something with s.
func (x *overlapIndex) overlapping(s *identity.Scope) (others []identity.Scope) {
	var found []int
	search := func(index map[string][]int, keys map[string]bool) {
		for key := range keys {
			list, enough := index[key], len(found)+maxOverlaps
			for i := 0; i < len(list) && len(found) < enough; i++ {
				if other := &x.all[list[i]]; other.Name != s.Name && scope.Overlap(s, other) != "" {
					found = append(found, list[i])
				}
			}
		}
	}
	own, wider := x.keys(s)
	search(x.wider, own)
	search(x.own, wider)
	slices.Sort(found)
	found = slices.Compact(found)
	for _, i := range found[:min(len(found), maxOverlaps)] {
		others = append(others, x.all[i])
	}
	return others
}
