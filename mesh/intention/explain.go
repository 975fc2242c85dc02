package intention

import (
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// Part is the part that a rule played in a decision.
type Part string

// The parts, in the order in which Explain lists them.
const (
	Decides      Part = "decides"
	Beaten       Part = "beaten"      // an allow that matches and loses to a deny
	Agrees       Part = "agrees"      // it matches and would give the same verdict
	NeedsRequest Part = "per-request" // an HTTP rule, and the query has no request
	ShadowOnly   Part = "shadow"      // it matches and is not enforced
	Expired      Part = "expired"
	OtherRequest Part = "other-request"
	OtherPort    Part = "other-port"
)

var partOrder = []Part{Decides, Beaten, Agrees, NeedsRequest, ShadowOnly, Expired, OtherRequest, OtherPort}

// Considered is a rule whose source and destination match a query.
type Considered struct {
	Rule *identity.Intention
	Part Part
}

// Explain returns Decide's decision and every rule between the two names. It reads all rules of the set.
func (s *Set) Explain(q Query, now time.Time) (Decision, []Considered) {
	d, reading := s.decideReadings(q, now, false)
	q.Request = reading
	var out []Considered
	for i := range s.rules {
		if r := &s.rules[i]; r.From.Matches(q.From) && r.To.Matches(q.To) {
			out = append(out, Considered{r.Intention, r.part(q, d, now)})
		}
	}
	slices.SortStableFunc(out, func(a, b Considered) int {
		return slices.Index(partOrder, a.Part) - slices.Index(partOrder, b.Part)
	})
	return d, out
}

func (r *rule) part(q Query, d Decision, now time.Time) Part {
	matches := func(match identity.HTTPMatch) bool {
		m := newHTTPMatch(r, match)
		return m.matches(q.Request)
	}
	switch {
	case !r.hasPort(q.Port):
		return OtherPort
	case len(r.HTTP) > 0 && q.Request != nil && !slices.ContainsFunc(r.HTTP, matches):
		return OtherRequest
	case r.Expired(now):
		return Expired
	case r.Shadow:
		return ShadowOnly
	case r.Action == identity.Allow && d.Verdict == Denied:
		return Beaten
	case d.Verdict == PerRequest, len(r.HTTP) > 0 && q.Request == nil:
		return NeedsRequest
	case r.Intention == d.Rule:
		return Decides
	}
	return Agrees
}
