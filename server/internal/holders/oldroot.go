package holders

import (
	"slices"

	"countersign.io/countersign/identity"
)

// LeftBehind describes those who rely on an earlier root that cross-certificates link to a, but not to its successor.
// The chain of an ACME certificate reaches as far back as a pin does.
func (l *List) LeftBehind(a *identity.Authority) []Status {
	pin, ends := EndingPin(a)
	if !ends {
		return nil
	}
	if !slices.ContainsFunc(l.Outside(a.Kind), func(h Holder) bool { return h.Kind == ACME }) {
		return []Status{pin}
	}
	return []Status{pin, {
		Holder: Holder{Kind: OldRoot, Name: pin.Name}, State: CannotKnow,
		Why: "an ACME certificate chains to at most three earlier roots, so programs that trust only this root will " +
			"reject new ACME certificates once the new root is active",
		Todo: "wherever this root was installed by hand, add the roots from: `countersign bundle show --format pem`",
	}}
}
