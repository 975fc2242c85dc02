package databases

import (
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

const unknownGroup identity.Selector = "unix:group:" + identity.UnknownName

// deniesUnknown are secrets with a deny of the database "shop" for an ID that some group gives.
type deniesUnknown struct {
	watchers
	inForce *bool
}

func (d deniesUnknown) CheckUnknownNames(sel []identity.Selector, name string, c secret.Capability) error {
	defer d.lock()()
	if *d.inForce && slices.Contains(sel, unknownGroup) && name == "database/shop" && c == secret.Read {
		return identity.ErrDenied
	}
	return nil
}

func TestLaterDenyEndsTheLoginOfAnUnknownName(t *testing.T) {
	for name, change := range map[string]identity.Change{
		"a new deny": {SecretPolicy: "database/shop"}, "a new entry": {NewEntry: &identity.Entry{}},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				var inForce bool
				w.cfg.Secrets = deniesUnknown{watchers{w}, &inForce}
				named := w.login("shop", "")
				g := grant("shop")
				g.Selectors = identity.SortSelectors(append(g.Selectors, unknownGroup))
				_, _, err := w.Login(t.Context(), g, "")
				w.must(err)
				w.lead()
				w.expect(2)

				w.set(func() { inForce = true })
				w.Apply([]identity.Change{change})
				w.pass(time.Second)
				w.expect(1)
				if left := w.state.Leases("shop")[0].ID; left != named.Id || w.askAgain != "database/shop" {
					t.Errorf("lease %s is left and watchers were told %q, want %s and database/shop",
						left, w.askAgain, named.Id)
				}
			})
		})
	}
}
