package seal

import (
	"errors"
	"testing"

	"countersign.io/countersign/internal/keys/fips"
	"countersign.io/countersign/internal/keys/fips/fipstest"
)

func TestFIPS(t *testing.T) {
	if !fipstest.Strict(t) {
		return
	}
	for _, uri := range []string{"awskms:", "gcpkms:", "azurekeyvault:"} {
		if _, err := OpenKEK(t.Context(), uri, Options{}); !errors.Is(err, fips.ErrNotApproved) {
			t.Errorf("%s %v", uri, err)
		}
	}
}
