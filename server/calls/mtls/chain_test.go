package mtls_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net/url"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/mtls"
)

// circle returns a leaf and n authorities that all sign each other.
func circle(t *testing.T, n int) (chain []*x509.Certificate) {
	public, key, _ := ed25519.GenerateKey(nil)
	for i := range n + 1 {
		c := &x509.Certificate{
			NotAfter: time.Now().Add(time.Hour), IsCA: i > 0, BasicConstraintsValid: true,
			URIs: []*url.URL{{Scheme: "spiffe", Host: "example.org", Path: "/" + rand.Text()}},
		}
		der, err := x509.CreateCertificate(rand.Reader, c, c, public, key)
		if err == nil {
			c, err = x509.ParseCertificate(der)
		}
		if err != nil {
			t.Fatal(err)
		}
		chain = append(chain, c)
	}
	return chain
}

func TestStrangersChainIsNotSearched(t *testing.T) {
	domain := spiffeid.RequireTrustDomainFromString("example.org")
	bundle := &identity.Bundle{TrustDomain: domain, X509: [][]byte{circle(t, 1)[1].Raw}}
	server := mtls.Server(mtls.Config{TrustDomain: domain, Bundle: func() *identity.Bundle { return bundle }})
	err := server.VerifyConnection(tls.ConnectionState{PeerCertificates: circle(t, 30)})
	if _, ok := errors.AsType[x509.UnknownAuthorityError](err); !ok { // a search would end at its limit instead
		t.Error(err)
	}
}
