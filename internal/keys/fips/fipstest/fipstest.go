// Package fipstest runs tests under GODEBUG=fips140=only.
package fipstest

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/fips140"
	"crypto/rand"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"os"
	"os/exec"
	"testing"
)

// Strict reports whether this process is in the strict mode. If it is not, Strict runs the calling top-level test in a
// child process that is, because the mode is fixed when a process starts.
func Strict(t *testing.T) bool {
	t.Helper()
	if fips140.Enforced() {
		return true
	}
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.v", "-test.run=^"+t.Name()+"$")
	cmd.Env = append(os.Environ(), "GODEBUG=fips140=only")
	if out, err := cmd.CombinedOutput(); err != nil || !bytes.Contains(out, []byte("--- PASS: "+t.Name()+" ")) {
		t.Errorf("under GODEBUG=fips140=only: %v\n%s", err, out)
	}
	return false
}

// Token returns a JWT without a valid signature. Its header holds a key with a certificate, which makes go-jose use
// SHA-1.
func Token(t *testing.T) string {
	t.Helper()
	header := `{"alg":"ES256","kid":"k","jwk":` + Key(t, "sig") + `}`
	return base64.RawURLEncoding.EncodeToString([]byte(header)) + ".e30.AAAA"
}

// Key returns a JWK with a certificate.
func Key(t *testing.T, use string) string {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	point, err := key.PublicKey.Bytes()
	if err != nil {
		t.Fatal(err)
	}
	text := base64.RawURLEncoding.EncodeToString
	return fmt.Sprintf(`{"kty":"EC","crv":"P-256","kid":"k","use":%q,"x":%q,"y":%q,"x5c":[%q]}`,
		use, text(point[1:33]), text(point[33:]), base64.StdEncoding.EncodeToString(der))
}
