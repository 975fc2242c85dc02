package push

import (
	"errors"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestRereadsNameOnlySecrets(t *testing.T) {
	const web = "spiffe://example.org/web"
	for name, want := range map[string]error{
		"shop/pw": nil, "database/shop": nil, identity.Folded: nil, web: identity.ErrInvalid, "": identity.ErrInvalid,
	} {
		flow := identity.Flow{Kind: identity.TrafficReread, To: web, Secret: name}
		if _, err := normalizeReread(identity.Traffic{Flow: flow, Count: 1}, time.Now()); !errors.Is(err, want) {
			t.Errorf("%q: got %v, want %v", name, err, want)
		}
	}
}
