package seal

import (
	"testing"

	"countersign.io/countersign/internal/durable/dryrun"
	"countersign.io/countersign/internal/keys/hsm"
)

// Neither the module nor the PIN exists, so any attempt to log in fails.
func TestDryRunTriesNoPIN(t *testing.T) {
	const uri = "pkcs11:token=ca;object=key?module-path=/nonexistent.so&pin-source=/nonexistent"
	if _, err := OpenKEK(t.Context(), uri, Options{}); err == nil {
		t.Error("the key opened, want an error")
	}
	_, err := OpenKEK(dryrun.Begin(t.Context()), uri, Options{})
	if want := hsm.Available(); (err == nil) != (want == nil) {
		t.Errorf("the dry run returned %v, want %v", err, want)
	}
}
