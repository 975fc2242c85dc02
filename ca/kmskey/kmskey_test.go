package kmskey

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"os"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/hsm/hsmtest"
)

func TestMain(m *testing.M) { os.Exit(hsmtest.Run(m)) }

func TestTokenKey(t *testing.T) {
	ctx := context.Background()
	tok := hsmtest.New(t)
	if _, err := Open(ctx, tok.URI("ca"), nil); !errors.Is(err, identity.ErrNotFound) {
		t.Skipf("no PKCS#11 here: %v", err)
	}
	made, err := OpenOrCreate(ctx, tok.URI("ca"), identity.P256)
	if err != nil {
		t.Fatal(err)
	}
	again := func(ctx context.Context, uri string) (*Key, error) { return Open(ctx, uri, made.Public()) }
	existing := func(ctx context.Context, uri string) (*Key, error) { return OpenOrCreate(ctx, uri, identity.P384) }
	for _, open := range []func(context.Context, string) (*Key, error){again, existing} {
		s, err := open(ctx, tok.URI("ca"))
		if err != nil {
			t.Fatal(err)
		}
		if !s.Public().(*ecdsa.PublicKey).Equal(made.Public()) {
			t.Error("another key")
		}
		digest := sha256.Sum256([]byte("x"))
		if sig, err := s.Sign(nil, digest[:], crypto.SHA256); err != nil ||
			!ecdsa.VerifyASN1(made.Public().(*ecdsa.PublicKey), digest[:], sig) {
			t.Errorf("signed %x, %v", sig, err)
		}
	}
	if _, err := Create(ctx, tok.URI("ca"), identity.P256); !errors.Is(err, identity.ErrExists) {
		t.Errorf("made it twice: %v", err)
	}
}

func TestOpenRefuses(t *testing.T) {
	ctx := context.Background()
	tok := hsmtest.New(t)
	if _, err := Open(ctx, tok.URI("none"), nil); err != nil && strings.Contains(err.Error(), "no PKCS#11") {
		t.Skip(err)
	}
	if err := os.WriteFile(tok.PINFile+".wrong", []byte("0000-geheim"), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		uri  string
		want error
	}{
		"empty":      {"", identity.ErrInvalid},
		"a file":     {"file:/x", identity.ErrInvalid},
		"no key":     {tok.URI("none"), identity.ErrNotFound},
		"no token":   {strings.Replace(tok.URI("none"), tok.Label, "nobody", 1), identity.ErrUnavailable},
		"wrong PIN":  {tok.URI("none") + ".wrong", identity.ErrUnavailable},
		"no PIN":     {strings.Replace(tok.URI("none"), "&pin-source="+tok.PINFile, "", 1), identity.ErrUnavailable},
		"PIN in URI": {"pkcs11:token=a;object=b?module-path=/m&pin-value=0000-geheim", identity.ErrInvalid},
		"malformed":  {"pkcs11:pin-value=0000-geheim", identity.ErrInvalid},
	} {
		if _, err := Open(ctx, c.uri, nil); !errors.Is(err, c.want) || strings.Contains(err.Error(), "geheim") {
			t.Errorf("%s: %v; want %v", name, err, c.want)
		}
		if _, err := Create(ctx, c.uri, identity.P256); (err == nil && name != "no key") ||
			(err != nil && strings.Contains(err.Error(), "geheim")) {
			t.Errorf("%s: made: %v", name, err)
		}
	}
	for _, uri := range []string{"awskms:key-id=k;region=r", "cloudkms:projects/p", "azurekms:name=k;vault=v"} {
		if _, err := Create(ctx, uri, identity.P256); !errors.Is(err, identity.ErrInvalid) ||
			!strings.Contains(err.Error(), "own tools") {
			t.Errorf("%s: %v", uri, err)
		}
	}
}

func TestMatch(t *testing.T) {
	const own, azure = "pkcs11:token=t;object=ca?module-path=/m.so&pin-source=/pin", "azurekms:name=ca;vault=kv"
	for _, c := range [][3]string{
		{own, own, own},
		{own, "pkcs11:object=ca;token=t?module-path=/tmp/evil.so&pin-source=/etc/shadow", own},
		{own, "pkcs11:token=%74;object=ca?module-path=/m.so", own},
		{"awskms:key-id=k;region=r", "awskms:key-id=k;region=r", "awskms:key-id=k;region=r"},
		// An Azure key's version may come from the record or from ca.key.
		{azure, azure, azure},
		{azure, azure + "?version=1a", "azurekms:name=ca;vault=kv;version=1a"},
		{azure + "?version=1a", azure, azure + "?version=1a"},
		{azure + "?version=1a", "azurekms:vault=KV;name=ca;version=1A", azure + "?version=1a"},
		{
			azure + ";tenant-id=mine", azure + ";tenant-id=theirs?version=1a",
			"azurekms:name=ca;tenant-id=mine;vault=kv;version=1a",
		},
	} {
		if got, err := Match(c[0], c[1]); err != nil || got != c[2] {
			t.Errorf("%s, %s: %s, %v; want %s", c[0], c[1], got, err, c[2])
		}
	}
	for _, c := range [][2]string{
		{own, "pkcs11:token=t;object=other?module-path=/m.so"},
		{own, "pkcs11:token=u;object=ca?module-path=/m.so"},
		{own, "pkcs11:token=t;object=ca;id=%01?module-path=/m.so"},
		{own, "pkcs11:serial=t;object=ca?module-path=/m.so"},
		{own, "pkcs11:token=t;object=ca?module-path=m.so"}, // malformed
		{own, "awskms:key-id=k;region=r"},
		{"awskms:key-id=k;region=r", own},
		{"awskms:key-id=k;region=r", "awskms:key-id=k;region=r;profile=x"},
		{"cloudkms:projects/p", "cloudkms:projects/q"},
		{azure + "?version=1a", azure + "?version=1b"},
		{azure, "azurekms:name=ca;vault=other?version=1a"},
		{azure, "azurekms:name=other;vault=kv"},
		{azure, azure + ";environment=usgov"},
		{azure, "azurekms:name=ca;vault=kv/x"},
		{"", own},
	} {
		if got, err := Match(c[0], c[1]); got != "" || !errors.Is(err, identity.ErrPrecondition) ||
			strings.Contains(err.Error(), "module-path") {
			t.Errorf("%s, %s: %s, %v", c[0], c[1], got, err)
		}
	}
	for uri, lacks := range map[string]bool{
		azure: true, azure + "?version=1": false, own: false, "awskms:key-id=k": false, "": false,
	} {
		if LacksVersion(uri) != lacks {
			t.Errorf("%q lacks a version: %t", uri, !lacks)
		}
	}
}

// TestShow: credentials in a vault's URI are not shown.
func TestShow(t *testing.T) {
	if got := show("azurekms:name=ca;vault=kv;client-secret=geheim;client-id=a;tenant-id=b?version=1"); got !=
		"azurekms:name=ca;vault=kv?version=1" {
		t.Error(got)
	}
	if _, err := Open(t.Context(), "cloudkms:projects/p/locations/l/keyRings/r/cryptoKeys/k",
		nil); !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), "cryptoKeyVersions") {
		t.Errorf("a key in Google's KMS without a version: %v", err)
	}
}

func TestTokenSignsCertificatesWithP384(t *testing.T) {
	tok := hsmtest.New(t)
	if _, err := Open(t.Context(), tok.URI("ca"), nil); !errors.Is(err, identity.ErrNotFound) {
		t.Skipf("no PKCS#11 here: %v", err)
	}
	if _, err := OpenOrCreate(t.Context(), tok.URI("ca"), identity.MLDSA65); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("creating an ML-DSA key: got the error %v, want ErrInvalid", err)
	}
	if err := CheckCreate("awskms:key-id=k", identity.P384); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("asking about a key in a cloud: got the error %v, want ErrInvalid", err)
	}
	if err := CheckCreate(tok.URI("ca"), identity.P384); err != nil {
		t.Errorf("asking about a P-384 key: %v", err)
	}
	if _, err := OpenOrCreate(t.Context(), tok.URI("ca"), identity.P384); err != nil {
		t.Fatal(err)
	}
	key, err := Open(t.Context(), tok.URI("ca"), nil)
	if err != nil {
		t.Fatal(err)
	}

	template := &x509.Certificate{IsCA: true, BasicConstraintsValid: true}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key) // verifies the signature
	if err != nil {
		t.Fatal(err)
	}
	root, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	alg := identity.AlgorithmOf(root.PublicKey)
	if alg != identity.P384 || root.SignatureAlgorithm != x509.ECDSAWithSHA384 {
		t.Errorf("the root has a key of %s and a signature of %v, want P-384 and SHA-384", alg, root.SignatureAlgorithm)
	}
}

func TestAdviceForAMissingCloudKey(t *testing.T) {
	for alg, want := range map[identity.Algorithm]string{
		identity.P256: "Create an ECDSA P-256 signing key",
		identity.P384: "must be ec-p256, not ec-p384",
	} {
		err := CheckCreate("awskms:key-id=k", alg)
		if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got the error %v, want ErrInvalid with %q", alg, err, want)
		}
	}
}
