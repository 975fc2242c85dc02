package kube

import (
	"testing"

	"countersign.io/countersign/internal/keys/fips/fipstest"
)

func TestFIPS(t *testing.T) {
	if !fipstest.Strict(t) {
		return
	}
	if keys, err := parseJWKS([]byte(`{"keys":[` + fipstest.Key(t, "sig") + `]}`)); err != nil || len(keys) != 1 {
		t.Errorf("a key with a certificate: %v, %v", keys, err)
	}
	if _, err := parseToken([]byte(fipstest.Token(t))); err == nil {
		t.Error("a token without claims was accepted")
	}
	t.Run("VerifyOffline", TestVerifyOffline)
}
