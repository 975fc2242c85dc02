package keystore

import (
	"testing"

	"countersign.io/countersign/internal/keys/fips/fipstest"
)

func TestFIPS(t *testing.T) {
	if !fipstest.Strict(t) {
		return
	}
	if out, err := sampleStore().PKCS12("p"); err != nil || len(out) == 0 {
		t.Errorf("%d bytes, %v", len(out), err)
	}
}
