package trust

import (
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
)

func TestContactVerify(t *testing.T) {
	ca := agenttest.NewCA()
	key := agenttest.NewKey()
	bundles := must(NewBundles(nil, td, ca.Bundle(), nil))
	for name, tt := range map[string]struct {
		id     string
		change func(*x509.Certificate)
		after  time.Duration
		ok     bool
	}{
		"member":         {"spiffe://example.org/countersign/member/a", nil, 0, true},
		"workload":       {"spiffe://example.org/web", nil, 0, false},
		"agent":          {"spiffe://example.org/countersign/agent/join/1", nil, 0, false},
		"member of none": {"spiffe://example.org/countersign/member", nil, 0, false},
		"no ID":          {"https://example.org/countersign/member/a", nil, 0, false},
		"expired":        {"spiffe://example.org/countersign/member/a", nil, 2 * time.Hour, false},
		"not yet":        {"spiffe://example.org/countersign/member/a", nil, -2 * time.Minute, false},
		"in a moment":    {"spiffe://example.org/countersign/member/a", nil, -time.Minute, true},
		"client only": {"spiffe://example.org/countersign/member/a", func(c *x509.Certificate) {
			c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
		}, 0, false},
		"two IDs": {"spiffe://example.org/countersign/member/a", func(c *x509.Certificate) {
			c.URIs = append(c.URIs, td.ID().URL())
		}, 0, false},
		"another domain":  {"spiffe://other.org/countersign/member/a", nil, 0, false},
		"path tricks":     {"spiffe://example.org/web/countersign/member/a", nil, 0, false},
		"upper case path": {"spiffe://example.org/Countersign/member/a", nil, 0, false},
	} {
		leaf := must(x509.ParseCertificate(ca.Leaf(tt.id, key.Public(), time.Hour, tt.change)))
		chain := []*x509.Certificate{leaf, ca.Issuer, ca.Root}
		for by, con := range map[string]Anchors{
			"bundle": {Domain: td, Bundles: bundles}, "pin": {Domain: td, Pin: ca.Pin()},
		} {
			_, err := con.verify(chain, time.Now().Add(tt.after))
			if (err == nil) != tt.ok || err != nil && !errors.Is(err, identity.ErrUnauthenticated) {
				t.Errorf("%s by %s: %v", name, by, err)
			}
		}
	}
	leaf := must(x509.ParseCertificate(ca.Leaf("spiffe://example.org/countersign/member/a", key.Public(),
		time.Hour, nil)))
	for name, chain := range map[string][]*x509.Certificate{
		"nothing":             nil,
		"leaf alone":          {leaf},
		"another's issuer":    {leaf, agenttest.NewCA().Issuer, ca.Root},
		"pinned key in front": {ca.Root},
	} {
		if _, err := (Anchors{Pin: ca.Pin()}).verify(chain, time.Now()); !errors.Is(err, identity.ErrUnauthenticated) {
			t.Errorf("%s: %v", name, err)
		}
	}
	// If the pinned authority is gone, only the currently published roots count.
	other := agenttest.NewCA()
	for name, tt := range map[string]struct {
		published *x509.Certificate
		ok        bool
	}{"the cluster's": {ca.Root, true}, "another's": {other.Root, false}} {
		con := Anchors{Pin: other.Pin(), Roots: func() ([][]byte, error) { return [][]byte{tt.published.Raw}, nil }}
		if _, err := con.verify([]*x509.Certificate{leaf, ca.Issuer, ca.Root}, time.Now()); (err == nil) != tt.ok ||
			err != nil && !errors.Is(err, identity.ErrUnauthenticated) {
			t.Errorf("%s root is published: %v", name, err)
		}
	}
	// Once there is a bundle, sessions do not use the pin.
	if _, err := (Anchors{
		Domain: td, Bundles: must(NewBundles(nil, td, agenttest.NewCA().Bundle(), nil)),
	}).verify([]*x509.Certificate{leaf, ca.Issuer, ca.Root}, time.Now()); err == nil {
		t.Error("a member of another root was taken")
	}
}

// TestContactWhoseRootHasEnded: if the agent's last known root expired while it was away, it trusts a successor that
// this root signed, but only at first contact.
func TestContactWhoseRootHasEnded(t *testing.T) {
	old, now := agenttest.NewCA(), agenttest.NewCA()
	later := now.Root.NotAfter.Add(-time.Hour)
	sign := func(subject *x509.Certificate, pub any, parent *x509.Certificate, key *ecdsa.PrivateKey,
		end time.Time) *x509.Certificate {
		tmpl := *subject
		tmpl.NotAfter = end
		return must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, &tmpl, parent, pub, key))))
	}
	ended := sign(old.Root, old.RootKey.Public(), old.Root, old.RootKey, later.Add(-time.Hour))
	vouched := sign(now.Root, now.RootKey.Public(), ended, old.RootKey, now.Root.NotAfter)
	believes := must(NewBundles(nil, td, &identity.Bundle{TrustDomain: td, Sequence: 1, X509: [][]byte{ended.Raw}},
		nil))
	leaf := must(x509.ParseCertificate(now.Leaf("spiffe://example.org/countersign/member/a",
		agenttest.NewKey().Public(),
		2000*time.Hour, nil)))
	chain := []*x509.Certificate{leaf, now.Issuer, now.Root, vouched, ended}
	if _, err := (Anchors{Domain: td, Bundles: believes, AllowExpired: true}).verify(chain, later); err != nil {
		t.Errorf("vouched for: %v", err)
	}
	if _, err := (Anchors{Domain: td, Bundles: believes}).verify(chain, later); err == nil {
		t.Error("believed while the agent is connected")
	}
	if _, err := (Anchors{Domain: td, Bundles: believes, AllowExpired: true}).verify(append(chain[:3:3], ended),
		later); err == nil {
		t.Error("believed though nobody vouches for it")
	}
}

// The configured root vouches for a second one, which was tainted and revoked, and that for the current one.
func TestPathThroughACompromisedRoot(t *testing.T) {
	first, second, current := agenttest.NewCA(), agenttest.NewCA(), agenttest.NewCA()
	cross := func(by, of *agenttest.CA) *x509.Certificate {
		return must(x509.ParseCertificate(must(
			x509.CreateCertificate(rand.Reader, of.Root, by.Root, of.RootKey.Public(), by.RootKey))))
	}
	bundle := func(ca *agenttest.CA) *Bundles {
		return must(NewBundles(nil, td, &identity.Bundle{TrustDomain: td, X509: [][]byte{ca.Root.Raw}}, nil))
	}
	leaf := must(x509.ParseCertificate(current.Leaf("spiffe://example.org/countersign/member/a",
		agenttest.NewKey().Public(), time.Hour, nil)))
	chain := []*x509.Certificate{
		leaf, current.Issuer, current.Root, cross(second, current), cross(first, second), first.Root,
	}
	var list distrust.List
	list.Add(distrust.Hash(second.Root.RawSubjectPublicKeyInfo))
	for name, c := range map[string]struct {
		configured, saved *Bundles
		ok                bool
	}{
		"the saved bundle confirms it":      {bundle(first), bundle(current), true},
		"nothing confirms it":               {bundle(first), nil, false},
		"the saved root is compromised":     {bundle(first), bundle(second), false},
		"the configured bundle was changed": {bundle(agenttest.NewCA()), bundle(current), false},
	} {
		anchors := Anchors{Bundles: c.configured, AllowExpired: true, Saved: c.saved, Compromised: &list}
		if _, err := anchors.verify(chain, time.Now()); (err == nil) != c.ok {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// After a suspend, a member presents its self-signed certificate until it has renewed its SVID.
func TestSelfSignedMemberIsNoPinMismatch(t *testing.T) {
	ca, other, key := agenttest.NewCA(), agenttest.NewCA(), agenttest.NewKey()
	leaf := must(x509.ParseCertificate(other.Leaf("spiffe://example.org/countersign/member/a", key.Public(),
		time.Hour, nil)))
	own := must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, leaf, leaf, key.Public(), key))))
	for _, anchors := range []Anchors{{Pin: ca.Pin()}, {Bundles: must(NewBundles(nil, td, ca.Bundle(), nil))}} {
		for want, chain := range map[string][]*x509.Certificate{
			"probably not ready": {own}, "new join token": {leaf, other.Issuer, other.Root},
		} {
			_, err := anchors.verify(chain, time.Now())
			if !errors.Is(err, identity.ErrUnauthenticated) || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want a rejection that says %q", err, want)
			}
		}
	}
}

func TestAnotherTrustDomainNamesTheSavedFiles(t *testing.T) {
	member := []*x509.Certificate{{
		URIs: []*url.URL{spiffeid.RequireFromString("spiffe://example.org/countersign/member/a").URL()},
	}}
	for want, files := range map[string][]string{
		`not in trust domain "old.example"`:                          nil,
		"delete /key and /state, and start it with a new join token": {"/key", "/state"},
	} {
		anchors := Anchors{Domain: spiffeid.RequireTrustDomainFromString("old.example"), DomainFiles: files}
		if _, err := anchors.verify(member, time.Now()); err == nil || !strings.HasSuffix(err.Error(), want) {
			t.Errorf("got %v, want an error that ends in %q", err, want)
		}
	}
}
