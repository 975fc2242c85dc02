package adminconn

import (
	"crypto"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func TestMemberUnderARevokedAuthority(t *testing.T) {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	authority, pkcs8, err := ca.NewX509Authority(td, identity.P256, 30*24*time.Hour, time.Now())
	if err != nil {
		t.Fatalf("creating an authority: %v", err)
	}
	authority.SealedKey = []byte("unused")
	key := must(x509.ParsePKCS8PrivateKey(pkcs8)).(crypto.Signer)
	issuer := must(ca.New(ca.Config{TrustDomain: td, MemberName: "ca-1", Now: time.Now}))
	unseal := func(identity.Authority) (crypto.Signer, error) { return key, nil }
	if err := issuer.SetAuthorities([]identity.Authority{authority}, unseal); err != nil {
		t.Fatalf("giving the CA its authority: %v", err)
	}

	root, member := must(x509.ParseCertificate(authority.Cert)), must(issuer.MemberCertificate()).Certificate
	c := &Credentials{
		SVID:   &x509svid.SVID{ID: spiffeid.RequireFromPath(td, "/admin"), Certificates: []*x509.Certificate{root}},
		Bundle: x509bundle.FromX509Authorities(td, []*x509.Certificate{root}), RevokedIDs: []string{"01"},
	}
	if err := c.verifyMember(member); err != nil {
		t.Errorf("with another authority revoked: got %v, want no error", err)
	}

	c.RevokedIDs = append(c.RevokedIDs, hex.EncodeToString(root.SubjectKeyId))
	err = c.verifyMember(member)
	if !errors.Is(err, identity.ErrUnauthenticated) || !errors.Is(err, revocation.ErrAuthority) {
		t.Errorf("with its authority revoked: got %v, want an error that says so", err)
	}
}
