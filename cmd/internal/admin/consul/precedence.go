package consul

import (
	"cmp"
	"reflect"
	"slices"

	"countersign.io/countersign/identity"
)

// Of the intentions that match a call, Consul uses the most specific one. We add up all allows, and let any deny win.
// So each intention that allows something is written with a deny for every more specific exception. Where such a deny
// would also win over an allow that is more specific still, the wildcard is replaced by the services that the files
// name, and the others lose their access.

const wildcard = "*"

// service is one service, all of a namespace, or all of a trust domain. Two of them are nested or disjoint.
type service struct{ domain, namespace, name string }

func (s service) exactParts() int {
	switch {
	case s.namespace == wildcard:
		return 0
	case s.name == wildcard:
		return 1
	}
	return 2
}

func (s service) covers(o service) bool {
	return s.domain == o.domain &&
		(s.namespace == wildcard || s.namespace == o.namespace && (s.name == wildcard || s.name == o.name))
}

func (s service) intersect(o service) (service, bool) {
	if s.covers(o) {
		return o, true
	}
	return s, o.covers(s)
}

// parent returns the next wider wildcard.
func (s service) parent() service {
	if s.name == wildcard {
		s.namespace = wildcard
	}
	s.name = wildcard
	return s
}

func (s service) String() string { return s.namespace + "/" + s.name }

// calls is all calls from some services to some others.
type calls struct{ from, to service }

func (c calls) covers(o calls) bool { return c.from.covers(o.from) && c.to.covers(o.to) }

func (c calls) intersect(o calls) (calls, bool) {
	to, ok := c.to.intersect(o.to)
	if !ok {
		return c, false
	}
	from, ok := c.from.intersect(o.from)
	return calls{from, to}, ok
}

// rule is one intention of Consul.
type rule struct {
	calls
	effect
	name, description string
	precedence        int
}

const maxPrecedence = 9

// precedenceOf is as Consul documents it: from 1 to 9, and the destination counts before the source.
func precedenceOf(c calls) int { return 3*c.to.exactParts() + c.from.exactParts() + 1 }

// resolve writes our rules for all of Consul's.
func (t *translation) resolve() {
	slices.SortStableFunc(t.rules, func(a, b *rule) int { return cmp.Compare(b.precedence, a.precedence) })
	for _, r := range t.rules {
		if !r.none() {
			t.write(r, r.calls, above(t.rules, r))
		}
	}
}

// above returns those of the sorted rules that take precedence over r.
func above(rules []*rule, r *rule) []*rule {
	end, _ := slices.BinarySearchFunc(rules, r.precedence, func(o *rule, p int) int {
		return cmp.Compare(p, o.precedence)
	})
	return rules[:end]
}

// write gives r's effect to those calls of the area that none of the higher rules decides.
func (t *translation) write(r *rule, area calls, higher []*rule) {
	var overlapping []*rule
	for _, h := range higher {
		if h.covers(area) {
			return
		}
		if _, ok := h.intersect(area); ok {
			overlapping = append(overlapping, h)
		}
	}
	if !t.AllPods && r.precedence < maxPrecedence {
		t.report.Leave(r.name, "in Countersign, a wildcard allows every pod with a default ID, including pods that "+
			"were not in Consul's mesh. Name the services instead, or accept that with --all-pods")
		return
	}
	var denied []calls
	for _, h := range overlapping {
		both, _ := h.intersect(area)
		needsDeny, ok := exception(r, h, both, above(overlapping, h))
		if !ok {
			t.split(r, area, h, both, overlapping)
			return
		}
		if needsDeny {
			denied = append(denied, both)
		}
	}
	for _, c := range denied {
		t.emit(r, c, identity.Deny, nil)
	}
	if r.all {
		t.emit(r, area, identity.Allow, nil)
	}
	for matches := range slices.Chunk(r.allows, identity.MaxIntentionHTTP) {
		t.emit(r, area, identity.Allow, matches)
	}
	for matches := range slices.Chunk(r.denies, identity.MaxIntentionHTTP) {
		t.emit(r, area, identity.Deny, matches)
	}
}

// exception reports whether h keeps its meaning for the calls in both if r is written for them too, and whether that
// takes a deny. highest are the rules above h.
func exception(r, h *rule, both calls, highest []*rule) (needsDeny, ok bool) {
	if slices.ContainsFunc(highest, func(o *rule) bool { return o.covers(both) }) {
		return false, true // h decides none of these calls
	}
	if h.none() {
		return true, !slices.ContainsFunc(highest, func(o *rule) bool {
			_, overlap := o.intersect(both)
			return overlap && !o.none()
		})
	}
	// The denies of a rule with a wildcard may be missing for some calls, if that rule had to be split.
	addsNothing := h.all && len(r.denies) == 0 && (len(h.denies) == 0 || h.precedence == maxPrecedence)
	return false, addsNothing || reflect.DeepEqual(r.effect, h.effect)
}

// split replaces a wildcard of the area, which is wider than its conflict with h, by the names that are known below it.
func (t *translation) split(r *rule, area calls, h *rule, conflict calls, higher []*rule) {
	side, role := &area.to, "destinations"
	if conflict.from != area.from {
		side, role = &area.from, "sources"
	}
	t.report.Leave(r.name, "Countersign cannot express the exception %s, so the %s in %s are allowed only if the "+
		"files name them", h.name, role, *side)
	for _, *side = range t.below[*side] {
		if t.err == nil {
			t.write(r, area, higher)
		}
	}
}
