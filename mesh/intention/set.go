package intention

import (
	"cmp"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// Set is an immutable collection of rules, safe for concurrent use. The zero value denies everything.
type Set struct {
	rules            []rule
	enforced, shadow index
	hasShadow        bool
	expiries         []time.Time // sorted
}

// NewSet indexes rules that came through identity.NormalizeIntention. The caller must not modify them afterwards.
func NewSet(rules []*identity.Intention) *Set {
	s := &Set{rules: make([]rule, len(rules))}
	for i, r := range rules {
		s.rules[i].Intention = r
	}
	slices.SortFunc(s.rules, func(a, b rule) int {
		return cmp.Or(a.CreatedAt.Compare(b.CreatedAt), cmp.Compare(a.ID, b.ID))
	})
	for i := range s.rules {
		r := &s.rules[i]
		r.rank = i
		if r.Shadow {
			s.hasShadow = true
			s.shadow.add(r)
		} else {
			s.enforced.add(r)
		}
		if !r.ExpiresAt.IsZero() {
			s.expiries = append(s.expiries, r.ExpiresAt)
		}
	}
	slices.SortFunc(s.expiries, time.Time.Compare)
	return s
}

// Len is the number of rules.
func (s *Set) Len() int { return len(s.rules) }

// Rules returns the rules, the oldest first. The caller must not modify them.
func (s *Set) Rules() []*identity.Intention {
	rules := make([]*identity.Intention, len(s.rules))
	for i := range s.rules {
		rules[i] = s.rules[i].Intention
	}
	return rules
}

// HasShadow reports whether any rule is a shadow rule.
func (s *Set) HasShadow() bool { return s.hasShadow }

// NextExpiry returns the first time after now at which a rule ends, or the zero time.
func (s *Set) NextExpiry(now time.Time) time.Time {
	if i, _ := slices.BinarySearchFunc(s.expiries, now.Add(1), time.Time.Compare); i < len(s.expiries) {
		return s.expiries[i]
	}
	return time.Time{}
}

// Decide returns the decision to enforce. It ignores shadow rules and does not allocate.
func (s *Set) Decide(q Query, now time.Time) Decision {
	d, _ := s.decideReadings(q, now, false)
	return d
}

// decideReadings returns the first denial of any reading of the request, or else the decision about the literal one.
// It also returns that reading.
func (s *Set) decideReadings(q Query, now time.Time, shadow bool) (Decision, *Request) {
	decide := func(r *Request) Decision {
		one := Query{From: q.From, To: q.To, Port: q.Port, Request: r}
		if shadow {
			return s.decideShadow(one, now)
		}
		return s.decideEnforced(one, now)
	}
	literal := q.Request
	if literal != nil && literal.refusal != "" && decide(nil).Verdict == PerRequest {
		return Decision{Reason: literal.refusal}, literal
	}
	d := decide(literal)
	if literal != nil && d.Verdict == Allowed {
		for i := range literal.overrides {
			if other := decide(&literal.overrides[i]); other.Verdict != Allowed {
				return other, &literal.overrides[i]
			}
		}
	}
	return d, literal
}

func (s *Set) decideEnforced(q Query, now time.Time) Decision {
	var f findings
	s.enforced.search(&q, now, &f)
	return f.decide(q.Request)
}

// Shadow returns the decision as it would be if the shadow rules were enforced too. Where a shadow rule and an
// enforced one agree, it names the shadow rule, so that the rule's matches can be counted. It returns PerRequest for
// an allowed connection whose requests a shadow rule could match.
func (s *Set) Shadow(q Query, now time.Time) Decision {
	d, _ := s.decideReadings(q, now, true)
	return d
}

func (s *Set) decideShadow(q Query, now time.Time) Decision {
	var f findings
	s.shadow.search(&q, now, &f)
	alone := f.decide(q.Request)
	s.enforced.search(&q, now, &f)
	both := f.decide(q.Request)
	if alone.Rule != nil && (alone.Verdict == both.Verdict || alone.Verdict == PerRequest && both.Verdict == Allowed) {
		return alone
	}
	return both
}

func hasPath(m identity.HTTPMatch) bool { return m.Path != "" }

func (f *findings) decide(r *Request) Decision {
	c := &f.class
	if c[tcpDeny] != nil {
		return Decision{Denied, c[tcpDeny].Intention, ReasonDenied}
	}
	if r == nil {
		if c[tcpAllow] != nil && c[httpDeny] == nil {
			return Decision{Allowed, c[tcpAllow].Intention, ReasonAllowed}
		}
		if allow := older(c[tcpAllow], c[httpAllow]); allow != nil {
			return Decision{PerRequest, allow.Intention, ReasonHTTPRules}
		}
		return Decision{Denied, nil, ReasonNoRule}
	}
	switch allow := older(c[tcpAllow], f.allow); {
	case r.method == "" && c[httpDeny] != nil:
		return Decision{Denied, c[httpDeny].Intention, ReasonNotHTTP}
	case r.path == "" && f.deny != nil && slices.ContainsFunc(f.deny.HTTP, hasPath):
		return Decision{Denied, f.deny.Intention, ReasonAmbiguous}
	case f.deny != nil:
		return Decision{Denied, f.deny.Intention, ReasonDenied}
	case allow != nil:
		return Decision{Allowed, allow.Intention, ReasonAllowed}
	case r.method == "" && c[httpAllow] != nil:
		return Decision{Denied, nil, ReasonNotHTTP}
	case r.path == "" && c[pathAllow] != nil:
		return Decision{Denied, nil, ReasonAmbiguous}
	}
	return Decision{Denied, nil, ReasonNoRule}
}
