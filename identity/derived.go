package identity

import "slices"

// Anchor returns the DER of the root that the authority's chain ends at.
func (a *Authority) Anchor() []byte {
	if len(a.Roots) > 0 {
		return a.Roots[0]
	}
	return a.Cert
}

// NamesFacts reports whether the entry selects pods by their labels or owners. A nil entry does not.
func (e *Entry) NamesFacts() bool {
	return e != nil && slices.ContainsFunc(e.Selectors, Selector.Fact)
}
