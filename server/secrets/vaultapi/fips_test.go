package vaultapi

import (
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/fips/fipstest"
)

func TestFIPS(t *testing.T) {
	if !fipstest.Strict(t) {
		return
	}
	if at := peek(fipstest.Token(t)).Expiry.Time(); !at.IsZero() {
		t.Errorf("a token without claims expires at %v", at)
	}
	h := &Handler{cfg: Config{Authorities: func() []identity.Authority { return nil }}}
	if _, err := h.verifyJWT(fipstest.Token(t)); err == nil {
		t.Error("a token without a signature was accepted")
	}
}
