package entryset

import (
	"slices"

	"countersign.io/countersign/identity"
)

// withoutAccountNames is an entry as Set.named has it.
func withoutAccountNames(e *identity.Entry) Packed {
	rest := slices.DeleteFunc(slices.Clone(e.Selectors), identity.Selector.IsAccountName)
	return pack(0, &identity.Entry{ID: e.ID, Selectors: rest})
}

// MatchUnknownNames returns the entries that need the name of a user or a group, and that match sel (sorted) if each
// identity.UnknownName in it stands for any name. They are in no order.
func (x *Set) MatchUnknownNames(sel []identity.Selector) (found []Packed) {
	mayHave := func(p Packed) bool {
		for s := range p.selectors() {
			unknown := identity.Selector(s.Name() + ":" + identity.UnknownName)
			if !slices.Contains(sel, s) && !slices.Contains(sel, unknown) {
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
