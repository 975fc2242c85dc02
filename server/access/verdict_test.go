package access

import (
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

func TestUndecidedVerdictReservesTheRequest(t *testing.T) {
	wantReserved(t, "the zero value", verdict{}, true)
	wantReserved(t, "an explicit decision", unreserved(), false)
}

func TestReservedRequestSaysWhatItTouches(t *testing.T) {
	_, s := withGuard(t)
	for id, want := range map[string]string{
		entryAdmin: entryAdmin + " is the ID of an admin, or of a downstream cluster",
		guardedID:  "a guarded secret policy protects " + guardedID,
		ordinaryID: "",
	} {
		role, why := s.RoleFor(adminv1.Mint_MintJWT_FullMethodName, &adminv1.MintJWTRequest{SpiffeId: id})
		if why != want || (role == identity.AdminSecurity) != (id != ordinaryID) {
			t.Errorf("minting %s: got the role %q because %q, want the reason %q", id, role, why, want)
		}
	}
}
