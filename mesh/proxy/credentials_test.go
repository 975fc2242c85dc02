package proxy

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
)

func TestPeerNeedsAValidIDAndALiveAuthority(t *testing.T) {
	now, domain := time.Now(), spiffeid.RequireTrustDomainFromString("example.org")
	public, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	sign := func(path string, life time.Duration) []*x509.Certificate {
		template := &x509.Certificate{
			NotAfter: now.Add(life), IsCA: path == "", BasicConstraintsValid: true,
			URIs: []*url.URL{spiffeid.RequireFromPath(domain, path).URL()},
		}
		der, err := x509.CreateCertificate(rand.Reader, template, template, public, key)
		if err != nil {
			t.Fatal(err)
		}
		chain, err := x509.ParseCertificates(der)
		if err != nil {
			t.Fatal(err)
		}
		return chain
	}
	bundles := x509bundle.NewSet(x509bundle.FromX509Authorities(domain, sign("", time.Minute)))
	leaf := sign("/web", time.Hour)
	c := newCredentials(&x509svid.SVID{Certificates: leaf}, bundles, nil, func() time.Time { return now })
	check := func(what string, chain []*x509.Certificate, want error) {
		t.Helper()
		if _, err := c.verify(chain); !errors.Is(err, want) {
			t.Errorf("%s: got the error %v, want %v", what, err, want)
		}
	}
	check("a workload", leaf, nil)
	check("too long an ID", sign("/"+strings.Repeat("a", maxIDBytes), time.Hour), errBadSVID)
	now = now.Add(2 * time.Minute)
	check("the same workload, after its root has expired", leaf, errBadSVID)
}
