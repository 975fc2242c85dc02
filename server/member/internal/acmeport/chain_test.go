package acmeport

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"strings"
	"testing"
)

func TestFitChain(t *testing.T) {
	key, made := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)), map[string][]byte{}
	chainOf := func(links string) (out []byte) { // each is a letter for the subject and one for the issuer
		for link := range strings.FieldsSeq(links) {
			if made[link] == nil {
				der, err := x509.CreateCertificate(rand.Reader,
					&x509.Certificate{Subject: pkix.Name{CommonName: link[:1]}},
					&x509.Certificate{Subject: pkix.Name{CommonName: link[1:]}}, key.Public(), key)
				if err != nil {
					t.Fatal(err)
				}
				made[link] = pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
			}
			out = append(out, made[link]...)
		}
		return out
	}
	const long, library = "li i4 44 43 33 32 22 21 10", "autocert golang.org/x/crypto/acme@v0.61.0"
	for _, c := range []struct{ userAgent, chain, want string }{
		{library, long, "li i4 44 43 32"},
		{"cert-manager-orders/v1.21.3", "li i3 33 32 22 21 10", "li i3 33 32 21"},
		{"CertbotACMEClient/5.9.0", long, long},
		{library, "li i2 22 21 10", "li i2 22 21 10"},
		{library, "li ia ab bc cd de", "li ia ab bc cd de"},
	} {
		if !bytes.Equal(fitChain(chainOf(c.chain), c.userAgent), chainOf(c.want)) {
			t.Errorf("%s does not get %q of %q", c.userAgent, c.want, c.chain)
		}
	}
}
