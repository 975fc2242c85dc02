package scope

import (
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

func TestChangeWithoutARecordIsDenied(t *testing.T) {
	want(t, "no record", Set{team("shop")}.CheckChange(nil, nil, Defaults{}), "does not name a record")
}

func TestTeamRevokesOnlyItsWorkloads(t *testing.T) {
	const outside = "not within the scope's IDs"
	shop := team("shop")
	shop.IDs = append(shop.IDs, td+"/countersign/*") // Normalize rejects this, and the rule must not rely on that
	for path, why := range map[string]string{
		"/ns/shop/web":                    "",
		"/ns/pay/web":                     outside,
		"/countersign/agent/join/a":       outside,
		"/countersign/person/corp/ann/0a": outside,
	} {
		want(t, path, Set{shop}.CheckChange(nil, &revocation.Record{ID: td + path}, Defaults{}), why)
	}
}

func TestRoleDoesNotPassToALaterScopeOfTheSameName(t *testing.T) {
	for s, stands := range map[*identity.Scope]bool{{Since: 4}: true, {Since: 5}: true, {Since: 6}: false, nil: false} {
		if got := Stands(s, 5); got != stands {
			t.Errorf("a role of revision 5 in the scope %+v: got valid = %t, want %t", s, got, stands)
		}
	}
}
