package node

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"net/url"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/roottest"
)

func TestPinFollowsOnlyRootsPastTheirExpiry(t *testing.T) {
	now := time.Now()
	type ca struct {
		cert *x509.Certificate
		key  ed25519.PrivateKey
	}
	sign := func(parent *ca, name, organization string, pathLength int, expiresIn time.Duration) *ca {
		public, key, err := ed25519.GenerateKey(rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		template := &x509.Certificate{
			Subject:   pkix.Name{CommonName: name, Organization: []string{organization}},
			URIs:      []*url.URL{{Scheme: "spiffe", Host: "example.org"}},
			NotBefore: now.Add(expiresIn - 2*time.Hour), NotAfter: now.Add(expiresIn),
			BasicConstraintsValid: true, IsCA: true, MaxPathLen: pathLength, MaxPathLenZero: pathLength == 0,
		}
		if parent == nil {
			parent = &ca{template, key}
		}
		der, err := x509.CreateCertificate(rand.Reader, template, parent.cert, public, parent.key)
		if err != nil {
			t.Fatal(err)
		}
		cert, err := x509.ParseCertificate(der)
		if err != nil {
			t.Fatal(err)
		}
		return &ca{cert, key}
	}
	const ours, unlimited = identity.Organization, -1
	for name, c := range map[string]struct {
		pinned     string // the root's organization
		pathLength int
		expiresIn  time.Duration
		want       bool
	}{
		"an expired cross-certificate":              {ours, unlimited, -time.Hour, true},
		"a cross-certificate that is not valid yet": {ours, unlimited, 3 * time.Hour, false},
		"an expired issuer":                         {ours, 0, -time.Hour, false},
		"an expired downstream authority":           {ours, 1, -time.Hour, false},
		"a valid authority below a company":         {"Example", unlimited, time.Hour, true},
		"an expired authority below a company":      {"Example", unlimited, -time.Hour, false},
	} {
		root := sign(nil, "root", c.pinned, unlimited, -time.Hour)
		link := sign(root, "link", ours, c.pathLength, c.expiresIn)
		last := sign(link, "last", ours, unlimited, time.Hour)
		shown := []*x509.Certificate{last.cert, link.cert, root.cert}
		trusted := PinnedRoots(shown, Pin(root.cert.RawSubjectPublicKeyInfo), now)
		if got := slices.Contains(trusted, last.cert); got != c.want {
			t.Errorf("the pin leads through %s: %t, want %t", name, got, c.want)
		}
		// Anyone can make a certificate for the pinned key that looks like a cluster's own root.
		attacker := sign(nil, "attacker", ours, unlimited, time.Hour)
		der, err := x509.CreateCertificate(rand.Reader, attacker.cert, attacker.cert, root.cert.PublicKey, attacker.key)
		if err != nil {
			t.Fatal(err)
		}
		forged, err := x509.ParseCertificate(der)
		if err != nil {
			t.Fatal(err)
		}
		trusted = PinnedRoots(append(shown, forged), Pin(root.cert.RawSubjectPublicKeyInfo), now)
		if got := slices.Contains(trusted, last.cert); got != c.want {
			t.Errorf("with a forged root, the pin leads through %s: %t, want %t", name, got, c.want)
		}
	}
}

func TestPinLeadsOnlyToCACertificatesOfTheRightForm(t *testing.T) {
	for name, c := range map[string]struct {
		change func(root, link *x509.Certificate)
		want   int
	}{
		"an expired cross-certificate": {func(_, _ *x509.Certificate) {}, 2},
		"a leaf with the pinned key":   {func(root, _ *x509.Certificate) { root.IsCA = false }, 0},
		"a leaf below the root":        {func(_, link *x509.Certificate) { link.IsCA = false }, 1},
		"no trust domain":              {func(_, link *x509.Certificate) { link.URIs = nil }, 1},
		"another organization":         {func(_, link *x509.Certificate) { link.Subject = pkix.Name{} }, 1},
	} {
		root, next := roottest.New(t), roottest.New(t)
		der, err := x509.CreateCertificate(rand.Reader, next.Certificate, root.Certificate, next.PublicKey, root.Key)
		if err != nil {
			t.Fatal(err)
		}
		link, err := x509.ParseCertificate(der)
		if err != nil {
			t.Fatal(err)
		}

		ours := pkix.Name{Organization: []string{identity.Organization}}
		link.Subject, link.Issuer, link.URIs = ours, ours, []*url.URL{{Scheme: "spiffe", Host: "example.org"}}
		root.Signature = nil // a pin names a key, whoever has signed its certificate
		c.change(root.Certificate, link)

		shown := []*x509.Certificate{link, link, root.Certificate}
		got := PinnedRoots(shown, Pin(root.RawSubjectPublicKeyInfo), link.NotAfter.Add(time.Hour))
		if len(got) != c.want {
			t.Errorf("%s: the pin leads to %d certificates, want %d", name, len(got), c.want)
		}
	}
}
