package intention

import (
	"slices"

	"countersign.io/countersign/identity"
)

// Intersect returns a copy of a that matches only what b matches too, and that expires when the first of them does. It
// returns nil if they have nothing in common. The result is not normalized.
//
// The result never matches too much, but it may match too little: of two HTTP matches it keeps one only if the other
// covers it, so it misses what "any GET" and "any method on /orders" have in common.
func Intersect(a, b *identity.Intention) *identity.Intention {
	if !Overlap(a.From, b.From) || !Overlap(a.To, b.To) {
		return nil
	}
	ports, anyPort := common(a.Ports, b.Ports, func(x, y uint16) bool { return x == y })
	requests, anyRequest := common(a.HTTP, b.HTTP, coversMatch)
	if !anyPort || !anyRequest {
		return nil
	}

	both := *a
	both.From, both.To, both.Ports, both.HTTP = narrower(a.From, b.From), narrower(a.To, b.To), ports, requests
	if !LastsAsLong(b, a) {
		both.ExpiresAt = b.ExpiresAt
	}
	return &both
}

// LastsAsLong reports whether a expires no earlier than b.
func LastsAsLong(a, b *identity.Intention) bool {
	return a.ExpiresAt.IsZero() || (!b.ExpiresAt.IsZero() && !a.ExpiresAt.Before(b.ExpiresAt))
}

// narrower takes two patterns that overlap.
func narrower(a, b identity.Pattern) identity.Pattern {
	if a.Matches(string(b)) {
		return b
	}
	return a
}

// common intersects two lists of alternatives. An empty list stands for everything, so ok says whether there are any.
func common[T any](a, b []T, covers func(x, y T) bool) (both []T, ok bool) {
	if len(a) == 0 || len(b) == 0 {
		return slices.Concat(a, b), true
	}
	within := func(list []T, one T) bool { return slices.ContainsFunc(list, func(x T) bool { return covers(x, one) }) }
	for _, one := range slices.Concat(a, b) {
		if within(a, one) && within(b, one) && !within(both, one) {
			both = append(both, one)
		}
	}
	return both, len(both) > 0
}
