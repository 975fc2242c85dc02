package authn

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestAuthorityOfNeedsAMembersIssuerBelowALiveAuthority(t *testing.T) {
	type chain = []*x509.Certificate
	now, keys := time.Now(), map[*x509.Certificate]ed25519.PrivateKey{}
	sign := func(parent *x509.Certificate, pathLength int, left time.Duration) *x509.Certificate {
		public, private, err := ed25519.GenerateKey(rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		template := &x509.Certificate{
			IsCA: true, BasicConstraintsValid: true, MaxPathLen: pathLength, MaxPathLenZero: pathLength == 0,
			NotAfter: now.Add(left),
		}
		if parent == nil {
			parent, keys[template] = template, private
		}
		der, err := x509.CreateCertificate(rand.Reader, template, parent, public, keys[parent])
		if err != nil {
			t.Fatal(err)
		}
		cert, err := x509.ParseCertificate(der)
		if err != nil {
			t.Fatal(err)
		}
		keys[cert] = private
		return cert
	}
	newRoot := func() *x509.Certificate { return sign(nil, 2, time.Hour) }
	below := func(root *x509.Certificate, pathLength int, left time.Duration) chain {
		issuer := sign(root, pathLength, left)
		return chain{sign(issuer, 0, time.Hour), issuer}
	}
	active, revokedRoot, forJWT := newRoot(), newRoot(), newRoot()
	authorities := []identity.Authority{
		{ID: "damaged", Kind: identity.AuthorityX509, State: identity.AuthorityActive},
		{ID: "revoked", Kind: identity.AuthorityX509, State: identity.AuthorityRevoked, Cert: revokedRoot.Raw},
		{ID: "jwt", Kind: identity.AuthorityJWT, State: identity.AuthorityActive, Cert: forJWT.Raw},
		{ID: "active", Kind: identity.AuthorityX509, State: identity.AuthorityActive, Cert: active.Raw},
	}
	good, foreign := below(active, 0, time.Hour), below(newRoot(), 0, time.Hour)
	if got := AuthorityOf(good, authorities, now); got != "active" {
		t.Errorf("a member's issuer: got the authority %q, want the active one", got)
	}
	for name, shown := range map[string]chain{
		"no issuer":                        good[:1],
		"a downstream CA as the issuer":    below(active, 1, time.Hour),
		"an expired issuer":                below(active, 0, -time.Minute),
		"a revoked authority":              below(revokedRoot, 0, time.Hour),
		"an authority for JWTs":            below(forJWT, 0, time.Hour),
		"another root":                     foreign,
		"a foreign leaf before our issuer": {foreign[0], good[1]},
	} {
		if got := AuthorityOf(shown, authorities, now); got != "" {
			t.Errorf("%s: got the authority %q, want none", name, got)
		}
	}
}

func TestIssuerMustStateAPathLengthOfZero(t *testing.T) {
	for issuer, want := range map[*x509.Certificate]bool{
		{MaxPathLenZero: true}:                true,
		{MaxPathLenZero: false}:               false,
		{MaxPathLenZero: true, MaxPathLen: 1}: false,
	} {
		if got := HasLiveIssuer([]*x509.Certificate{{}, issuer}, issuer.NotAfter); got != want {
			t.Errorf("path length %d, marked as zero %t: got a member's issuer = %t, want %t",
				issuer.MaxPathLen, issuer.MaxPathLenZero, got, want)
		}
	}
}
