package federation

import (
	"crypto/x509"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
)

func postQuantumBundle(t *testing.T, p *partner, roots int) *identity.Bundle {
	t.Helper()
	key, _, err := ca.NewJWTAuthority(identity.MLDSA65, time.Hour, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	classical, err := x509.MarshalPKIXPublicKey(newKey(t).Public())
	if err != nil {
		t.Fatal(err)
	}
	b := &identity.Bundle{
		TrustDomain: p.td, X509: [][]byte{p.root.Raw}, JWT: map[string][]byte{"new": key.PublicKey, "old": classical},
	}
	for range roots {
		root, _, err := ca.NewX509Authority(p.td, identity.MLDSA65, time.Hour, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		b.X509 = append(b.X509, root.Cert)
	}
	return b
}

// Thirty such roots exceed the limit, which must not cost the partner its classical keys.
func TestParseKeepsPostQuantumKeys(t *testing.T) {
	p := newPartner(t, "partner.org")
	doc, err := Marshal(postQuantumBundle(t, p, 30), time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	b, err := Parse(p.td, doc)
	if err != nil {
		t.Fatal(err)
	}
	if len(b.X509) != 31 || len(b.JWT) != 2 || len(b.PostQuantumKeys()) != 31 || b.Ignored != nil {
		t.Errorf("got %d roots and %d JWT keys, and ignored %q; want 31 and 2", len(b.X509), len(b.JWT), b.Ignored)
	}
}

func TestParseNamesIgnoredKeys(t *testing.T) {
	p := newPartner(t, "partner.org")
	for key, says := range map[string]string{
		`{"kty":"AKP","use":"jwt-svid","kid":"a","alg":"SLH-DSA-SHA2-128s"}`:      "not a usable ML-DSA key",
		`{"kty":"AKP","use":"jwt-svid","kid":"a","alg":"ML-DSA-65","pub":"AAAA"}`: "not a usable ML-DSA key",
		`{"kty":"OKP","use":"jwt-svid","kid":"a"}`:                                `the key type "OKP"`,
		`{"kty":"EC","use":"x509-svid"}`:                                          "it has no certificate",
		`{"kty":"EC","use":"wit-svid"}`:                                           "",
	} {
		b, err := Parse(p.td, []byte(`{"keys":[`+x509Key(p.root.Raw)+`,`+key+`]}`))
		if err != nil {
			t.Fatalf("the document with the key %s is rejected: %v", key, err)
		}
		got := strings.Join(b.Ignored, "\n")
		if len(b.X509) != 1 || len(b.JWT) != 0 || !strings.Contains(got, says) || (got == "") != (says == "") {
			t.Errorf("%s: got %d roots, %d JWT keys and %q; want the root and %q",
				key, len(b.X509), len(b.JWT), got, says)
		}
	}
}

func TestDocumentsLeaveOutOnlyHeldBackKeys(t *testing.T) {
	b := postQuantumBundle(t, newPartner(t, "partner.org"), 1)
	for _, b.HeldBack = range [][]string{nil, b.PostQuantumKeys()} {
		bundle, err := Marshal(b, time.Minute)
		if err != nil {
			t.Fatal(err)
		}
		discovery, keys, err := OIDCDocuments("https://issuer.test", b)
		if err != nil {
			t.Fatal(err)
		}
		for name, doc := range map[string][]byte{"bundle": bundle, "discovery document": discovery, "JWKS": keys} {
			if got, want := strings.Contains(string(doc), `"ML-DSA-65"`), b.HeldBack == nil; got != want {
				t.Errorf("the %s names ML-DSA-65: got %t, want %t", name, got, want)
			}
		}
	}
}
