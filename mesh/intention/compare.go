package intention

import (
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// Overlap reports whether some SPIFFE ID matches both patterns.
func Overlap(a, b identity.Pattern) bool { return a.Matches(string(b)) || b.Matches(string(a)) }

// SharePort reports whether two rules apply to a common port.
func SharePort(a, b *identity.Intention) bool {
	return len(a.Ports) == 0 || len(b.Ports) == 0 ||
		slices.ContainsFunc(a.Ports, func(p uint16) bool { return slices.Contains(b.Ports, p) })
}

// ShareRequest reports whether two rules name a common request, as they spell it.
func ShareRequest(a, b *identity.Intention) bool {
	for _, x := range a.HTTP {
		for _, y := range b.HTTP {
			if (x.Method == "" || y.Method == "" || x.Method == y.Method) &&
				(coversPath(x.Path, y.Path) || coversPath(y.Path, x.Path)) {
				return true
			}
		}
	}
	return len(a.HTTP) == 0 || len(b.HTTP) == 0
}

// Covers reports whether a matches all that b matches. It may miss a different spelling of a path.
func Covers(a, b *identity.Intention) bool {
	return a.From.Matches(string(b.From)) && a.To.Matches(string(b.To)) &&
		coversEach(a.Ports, b.Ports, func(x, y uint16) bool { return x == y }) &&
		coversEach(a.HTTP, b.HTTP, coversMatch)
}

// coversEach compares two lists of alternatives. An empty list stands for everything.
func coversEach[T any](a, b []T, covers func(x, y T) bool) bool {
	missed := func(y T) bool { return !slices.ContainsFunc(a, func(x T) bool { return covers(x, y) }) }
	return len(a) == 0 || len(b) > 0 && !slices.ContainsFunc(b, missed)
}

func coversMatch(a, b identity.HTTPMatch) bool {
	for _, h := range a.Headers {
		implies := func(o identity.HeaderMatch) bool { return o == h || o.Name == h.Name && h.Value == "" }
		if !slices.ContainsFunc(b.Headers, implies) {
			return false
		}
	}
	return (a.Method == "" || a.Method == b.Method) && coversPath(a.Path, b.Path)
}

func coversPath(a, b string) bool { return a == "" || identity.Pattern(a).Matches(b) }

// DeniesMore reports whether a is an enforced deny of some calls that b does not deny, or not for as long.
func DeniesMore(a, b *identity.Intention, now time.Time) bool {
	denies := func(r *identity.Intention) bool { return r.Action == identity.Deny && !r.Shadow && !r.Expired(now) }
	lasts := b.ExpiresAt.IsZero() || (!a.ExpiresAt.IsZero() && !b.ExpiresAt.Before(a.ExpiresAt))
	return denies(a) && !(denies(b) && lasts && Covers(b, a))
}
