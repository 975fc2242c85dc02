package vaultapi

import (
	"crypto/x509"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"countersign.io/countersign/identity"
)

// These tests call the verification itself. In a request, Handler.admit repeats some checks, and would hide their loss.

func TestJWTVerification(t *testing.T) {
	w := newWorld(t)
	w.authorities[0].PublicKey = must(x509.MarshalPKIXPublicKey(w.root.key.Public()))
	token := func(typ jose.ContentType, more map[string]any) string {
		key := jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: w.jwtKey, KeyID: "j"}}
		s := must(jose.NewSigner(key, new(jose.SignerOptions).WithType(typ)))
		usual := map[string]any{"sub": web, "aud": audience, "iat": 1, "nbf": 2, "exp": 3}
		return must(jwt.Signed(s).Claims(usual).Claims(more).Serialize())
	}
	c, err := w.verifyJWT(token("JWT", map[string]any{}))
	if err != nil || c.Issued != 1 || c.From != 2 || c.Until != 3 {
		t.Fatalf("got %+v and the error %v, want a credential issued at 1, and valid from 2 until 3", c, err)
	}
	for name, shown := range map[string]string{
		"another key":               w.jwt(newKey(), "j", web, time.Hour, audience),
		"an unknown key ID":         w.jwt(w.jwtKey, "other", web, time.Hour, audience),
		"the X.509 authority's key": w.jwt(w.root.key, "x", web, time.Hour, audience),
		"a line break":              strings.Replace(w.goodJWT(), ".", ".\n", 1),
		"the type of a WIT":         token("wit+jwt", map[string]any{}),
		"no expiry":                 token("JWT", map[string]any{"exp": nil}),
		"a malformed claim":         token("JWT", map[string]any{"jti": 1}),
		"too many bytes":            token("JWT", map[string]any{"x": strings.Repeat("x", identity.MaxTokenBytes)}),
	} {
		if _, err := w.verifyJWT(shown); err == nil {
			t.Errorf("a token with %s was accepted, want a rejection", name)
		}
	}
}

func TestOnlyTrustedAuthoritiesVerify(t *testing.T) {
	w := newWorld(t)
	usual, chain, token := w.authorities, w.svid(web, time.Hour, w.issuer), w.goodJWT()
	for name, c := range map[string]struct {
		edit func(*identity.Authority)
		want bool
	}{
		"retiring": {func(a *identity.Authority) { a.State = identity.AuthorityRetiring }, true},
		"tainted":  {func(a *identity.Authority) { a.State = identity.AuthorityTainted }, false},
		"revoked":  {func(a *identity.Authority) { a.State = identity.AuthorityRevoked }, false},
		"damaged":  {func(a *identity.Authority) { a.Cert, a.PublicKey = nil, nil }, false},
	} {
		w.authorities = slices.Clone(usual)
		for i := range w.authorities {
			c.edit(&w.authorities[i])
		}
		if _, err := w.verifyX509(chain); (err == nil) != c.want {
			t.Errorf("a certificate of a %s authority: got the error %v, want it accepted: %t", name, err, c.want)
		}
		if _, err := w.verifyJWT(token); (err == nil) != c.want {
			t.Errorf("a token of a %s authority: got the error %v, want it accepted: %t", name, err, c.want)
		}
	}
}
