package authn

import (
	"errors"
	"testing"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/store"
)

func TestRefusalForAnAuthorityHasItsCode(t *testing.T) {
	w := newWorld(t, store.Level)
	p := w.mintAsSecurity()
	p.Authority = "revoked"
	_, err := w.Confirm(t.Context(), p, AdminChange)
	if !errors.Is(err, identity.ErrDenied) || !errors.Is(err, errcode.ErrUntrustedAuthority) {
		t.Fatalf("got %v, want a denial for the authority", err)
	}
}
