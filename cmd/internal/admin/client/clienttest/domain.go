// Package clienttest provides a trust domain and a fake member for tests of remote administration.
package clienttest

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
)

// Domain is a trust domain with one member.
type Domain struct {
	Name spiffeid.TrustDomain
	CA   *ca.CA
	Root []byte
}

// NewDomain returns a trust domain with a new root.
func NewDomain(t *testing.T, name string) *Domain {
	t.Helper()
	d := &Domain{Name: spiffeid.RequireTrustDomainFromString(name)}
	var err error
	if d.CA, err = ca.New(ca.Config{TrustDomain: d.Name, MemberName: "m1"}); err != nil {
		t.Fatal(err)
	}
	a, der, err := ca.NewX509Authority(d.Name, identity.P256, time.Hour, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	d.Root, a.SealedKey = a.Cert, []byte("x")
	if err := d.CA.SetAuthorities([]identity.Authority{a}, func(identity.Authority) (crypto.Signer, error) {
		k, err := x509.ParsePKCS8PrivateKey(der)
		return k.(crypto.Signer), err
	}); err != nil {
		t.Fatal(err)
	}
	return d
}

// SVID issues an SVID with the given path.
func (d *Domain) SVID(t *testing.T, path string) *tls.Certificate {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	p, err := d.CA.PrepareX509(identity.Issuance{ID: spiffeid.RequireFromPath(d.Name, path), PublicKey: key.Public()})
	if err != nil {
		t.Fatal(err)
	}
	svid, err := p.Issue()
	if err != nil {
		t.Fatal(err)
	}
	return &tls.Certificate{Certificate: svid.Chain, PrivateKey: key}
}

// Write stores an SVID in a new folder, as mint --write does.
func (d *Domain) Write(t *testing.T, c *tls.Certificate, root []byte) (dir string) {
	t.Helper()
	dir = t.TempDir()
	der, err := x509.MarshalPKCS8PrivateKey(c.PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	for name, data := range map[string][]byte{
		"svid.pem": pemOf(c.Certificate), "bundle.pem": pemOf([][]byte{root}),
		"key.pem": pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

func pemOf(certificates [][]byte) (out []byte) {
	for _, der := range certificates {
		out = append(out, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	return out
}

// RootPEM returns a ten-year-old root that expires after left.
func RootPEM(t *testing.T, name string, left time.Duration) string {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	c := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name}, NotBefore: time.Now().AddDate(-10, 0, 0),
		NotAfter: time.Now().Add(left), IsCA: true, BasicConstraintsValid: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
}
