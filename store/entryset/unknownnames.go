package entryset

import (
	"slices"

	"countersign.io/countersign/identity"
)

// certainPart is an entry as Set.named has it.
func certainPart(e *identity.Entry) Packed {
	rest := slices.DeleteFunc(slices.Clone(e.Selectors), identity.Selector.MayBeUnknown)
	return pack(0, &identity.Entry{ID: e.ID, Selectors: rest})
}

// MatchUnknownNames returns the entries that need something that may be unknown, and that match sel (sorted) if each
// mark in it stands for all that it can. They are in no order.
func (x *Set) MatchUnknownNames(sel []identity.Selector) (found []Packed) {
	mayHave := func(p Packed) bool {
		for s := range p.selectors() {
			if !slices.ContainsFunc(sel, func(has identity.Selector) bool { return has.MayStandFor(s) }) {
				return false
			}
		}
		return true
	}

	x.named.visit(sel, func(rest Packed) bool {
		if p := x.byID[rest.id()]; mayHave(p) {
			found = append(found, p)
		}
		return true
	})
	return found
}
