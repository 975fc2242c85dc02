package rulefile

import (
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// A file is applied rule by rule, and a run may end after any step. In this order, no state on the way allows what is
// denied both before and after the file. Allows grow before others shrink, so that wanted connections stay.
const (
	denyGrows = iota
	denyMoves // it gains some traffic and loses other
	allowGrows
	allowMoves
	allowShrinks // or the step is about a shadow rule
	denyShrinks
)

func enforces(r *identity.Intention, a identity.Action) bool {
	return r != nil && r.Action == a && !r.Shadow
}

// exceeds reports whether r may apply the action to traffic to which other does not. Both may be nil.
func exceeds(r, other *identity.Intention, a identity.Action) bool {
	return enforces(r, a) && !(enforces(other, a) && intention.Covers(other, r))
}

func (s Step) gains(a identity.Action) bool { return exceeds(s.New, s.Old, a) }

func (s Step) loses(a identity.Action) bool { return exceeds(s.Old, s.New, a) }

// Phase orders the steps. Those of one phase may run in any order, once all earlier phases are complete.
func (s Step) Phase() int {
	if s.renews {
		s.Old = nil
	}
	switch {
	case s.loses(identity.Deny) && s.gains(identity.Deny):
		return denyMoves
	case s.loses(identity.Deny):
		return denyShrinks
	case enforces(s.New, identity.Deny):
		return denyGrows
	case enforces(s.New, identity.Allow) && !s.loses(identity.Allow):
		return allowGrows
	case s.gains(identity.Allow):
		return allowMoves
	}
	return allowShrinks
}

// checkOrder refuses the steps that have no safe place in the order.
func (p *planner) checkOrder() {
	held := map[string]*identity.Intention{} // the rules that are replaced or deleted, by content
	var closing []Step                       // the steps that take access away, and may come after a deny has moved
	for _, s := range p.steps {
		if s.Old != nil && !s.Old.Expired(p.now) {
			held[content(s.Old)] = s.Old
		}
		if phase := s.Phase(); phase == denyMoves || phase > denyMoves && s.loses(identity.Allow) {
			closing = append(closing, s)
		}
	}
	for _, s := range p.steps {
		if s.New == nil || p.Full() {
			continue
		}
		if twin := held[content(s.New)]; twin != nil && twin != s.Old {
			p.Add(s.Place, "this would duplicate intention %s, which this file changes later. Leave that intention "+
				"unchanged, and write its new content here instead", twin.ID)
		}
		if s.Phase() != denyMoves {
			continue
		}
		if i := slices.IndexFunc(closing, s.mayUncover); i >= 0 {
			p.Add(s.Place, "changing deny %s could let traffic through until %s is applied. Write this intention "+
				"without id and revision, and list the old one under \"delete\"",
				s.Old.ID, closing[i].Place)
		}
	}
}

// mayUncover reports whether the deny that s replaces may hold back traffic that the other step is to end.
func (s Step) mayUncover(other Step) bool {
	r := other.Old
	if enforces(other.New, identity.Deny) {
		r = other.New
	}
	return other != s && intention.Overlap(s.Old.From, r.From) && intention.Overlap(s.Old.To, r.To) &&
		intention.SharePort(s.Old, r)
}
