package federation

import (
	"errors"
	"log/slog"
	"testing"

	"golang.org/x/crypto/acme/autocert"

	"countersign.io/countersign/internal/keys/fips"
	"countersign.io/countersign/internal/keys/fips/fipstest"
)

func TestFIPS(t *testing.T) {
	if !fipstest.Strict(t) {
		return
	}
	t.Run("DocumentRoundTrip", TestDocumentRoundTrip)
	b, err := Parse(newPartner(t, "partner.org").td, []byte(`{"keys":[`+fipstest.Key(t, useJWT)+`]}`))
	if err != nil || len(b.JWT) != 1 {
		t.Errorf("a JWT key with a certificate: %v, %v", b, err)
	}
	for size, want := range map[int]error{13: fips.ErrNotApproved, 14: nil} {
		_, err := NewACME(ACMEConfig{
			Directory: "https://localhost/dir", Hosts: []string{"a.test"}, Cache: autocert.DirCache(t.TempDir()),
			EABKeyID: "a", EABKey: make([]byte, size), Log: slog.New(slog.DiscardHandler),
		})
		if !errors.Is(err, want) {
			t.Errorf("an external account key of %d bytes: %v", size, err)
		}
	}
}
