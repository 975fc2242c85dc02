package redact

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"log/slog"
	"strings"
	"testing"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// credentials returns one of each form. The 16 bytes that end 60 from the end of a long one, or the last 16 of a short
// one, are secret.
func credentials() map[string]string {
	b64 := func(s string) string { return base64.RawURLEncoding.EncodeToString([]byte(s)) }
	random := func() string { return b64(rand.Text() + rand.Text()) }
	object := func() string { return b64(`{"addresses":["` + rand.Text() + `"],"secret":"` + random() + `"}`) }
	jwt := b64(`{"alg":"ES256"}`) + "." + object() + "." + random()
	all := map[string]string{
		"join token": "cs1." + object(), "join token in lower case": strings.ToLower("cs1." + object()),
		"join token without its prefix": object(), "invite": "csf1." + object(),
		"JWT": jwt, "JWT in lower case": strings.ToLower(jwt),
		"our Vault token": "csv1." + random(), "Vault token": "hvs." + random(),
		"old Vault token": "s." + random()[:24],
		"ACME key":        ACMEKeyPrefix + random()[:38], "database password": rand.Text()[:26] + "-cs_X9",
		"GitLab token": "glpat-" + random()[:20], "URL": "postgres://admin:" + random()[:20] + "@",
		"JWK": `{"kty":"EC","d": "` + random()[:43],
	}
	ec, rs := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)), must(rsa.GenerateKey(rand.Reader, 2048))
	_, ed, _ := ed25519.GenerateKey(rand.Reader)
	for name, der := range map[string][]byte{
		"EC PRIVATE KEY": must(x509.MarshalECPrivateKey(ec)), "RSA PRIVATE KEY": x509.MarshalPKCS1PrivateKey(rs),
		"PRIVATE KEY": must(x509.MarshalPKCS8PrivateKey(ec)), "A PRIVATE KEY": must(x509.MarshalPKCS8PrivateKey(rs)),
		"B PRIVATE KEY": must(x509.MarshalPKCS8PrivateKey(ed)),
	} {
		text := pem.EncodeToMemory(&pem.Block{Type: name, Bytes: der})
		all[name] = string(text)
		all[name+" without its end"] = string(text[:110])
		all[name+" without its label"] = base64.StdEncoding.EncodeToString(der)
		all[name+" in base64"] = base64.StdEncoding.EncodeToString(text)
	}
	return all
}

func TestCredentialsLeaveNoLine(t *testing.T) {
	for name, c := range credentials() {
		secret := c[len(c)-16:]
		if len(c) > 100 {
			secret = c[len(c)-76 : len(c)-60]
		}
		secret, _, _ = strings.Cut(strings.TrimLeft(secret, "\n"), "\n")
		if len(secret) < 6 {
			secret = c[40:56]
		}
		var text, lines bytes.Buffer
		for _, h := range []slog.Handler{
			slog.NewTextHandler(Lines(&text), nil), slog.NewJSONHandler(Lines(&lines), nil),
		} {
			slog.New(h).Info("refused", "name", c, "error", fmt.Errorf("agent %q", c), "z", 1)
		}
		if !json.Valid(lines.Bytes()) || !strings.HasSuffix(text.String(), " z=1\n") {
			t.Errorf("%s: the lines are broken: %s%s", name, &text, &lines)
		}
		for _, got := range []string{
			String(c), String("spiffe://example.org/" + c), String(fmt.Sprintf("%q", "a\n"+c)), text.String(),
			lines.String(),
		} {
			if strings.Contains(got, secret) || !strings.Contains(got, "[redacted:") || String(got) != got {
				t.Errorf("%s: got %s", name, got)
			}
		}
	}
}

var ordinary = []string{
	"spiffe://example.org/ns/shop/sa/web", "cs1.example.org", "cs1.eyewitness.example.org:8443",
	"hvs.some-long-name-of-a-department.example.org", "sha256:" + strings.Repeat("0f", 32), "alice@example.org",
	"key NzbLsXh8uDCcd-6MNwXF4W_7noWXFZAfHkxZsRGC9Xs", "key keyJsXh8uDCcd-6MNwXF4W_7noWXFZAfHkxZsRGC9Xs",
	"https://sso.example.org:8443/a@b", "it holds a private key", `a block of type "EC PRIVATE KEY"`,
	"-----BEGIN CERTIFICATE-----\nMIIBtjCCAVygAwIBAgIUEvQCEa2gi6WsW/NaoK/43rcI2+swCgYIKoZIzj0EAwIw\n",
}

func TestOrdinaryTextStays(t *testing.T) {
	for _, s := range ordinary {
		if got := String(s); got != s {
			t.Errorf("%q became %q", s, got)
		}
	}
	if n := testing.AllocsPerRun(10, func() { String(ordinary[0]) }); n > 0 {
		t.Errorf("%v allocations for an ID", n)
	}
}
