package mtls_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/mtls"
)

const (
	memberID        = "spiffe://example.org/countersign/member/m2"
	foreignMemberID = "spiffe://other.org/countersign/member/m2"
	workloadID      = "spiffe://example.org/web"
)

var ownDomain = spiffeid.RequireTrustDomainFromString("example.org")

type certified struct {
	*x509.Certificate
	key   ed25519.PrivateKey
	chain [][]byte
}

// certify returns an SVID that lasts an hour, or a root if parent is nil.
func certify(t *testing.T, parent *certified, id string) *certified {
	t.Helper()
	public, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	c := &certified{key: key, Certificate: &x509.Certificate{
		Subject: pkix.Name{CommonName: rand.Text()}, NotAfter: time.Now().Add(time.Hour),
		IsCA: parent == nil, BasicConstraintsValid: true,
	}}
	if parent == nil {
		parent = c
	} else {
		c.URIs = []*url.URL{spiffeid.RequireFromString(id).URL()}
	}
	der, err := x509.CreateCertificate(rand.Reader, c.Certificate, parent.Certificate, public, parent.key)
	if err != nil {
		t.Fatal(err)
	}
	if c.Certificate, err = x509.ParseCertificate(der); err != nil {
		t.Fatal(err)
	}
	c.chain = append([][]byte{der}, parent.chain...)
	return c
}

// wantRejection wants no error if words is empty.
func wantRejection(t *testing.T, what string, err error, words string) {
	t.Helper()
	if (err == nil) != (words == "") || !strings.Contains(fmt.Sprint(err), words) {
		t.Errorf("%s: got the error %v, want the rejection %q", what, err, words)
	}
}

func TestPinAdmitsOnlyMembersBelowItsRoot(t *testing.T) {
	root := certify(t, nil, "")
	member, stranger := certify(t, root, memberID), certify(t, certify(t, nil, ""), memberID)
	client, err := mtls.Pinned(node.Pin(root.RawSubjectPublicKeyInfo), ownDomain)
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		chain [][]byte
		want  string
	}{
		"a member":                         {member.chain, ""},
		"a workload":                       {certify(t, root, workloadID).chain, "not a member"},
		"another trust domain":             {certify(t, root, foreignMemberID).chain, "belongs to trust domain"},
		"another root":                     {stranger.chain, "matches the CA pin"},
		"a stranger that appends our root": {append(stranger.chain, root.Raw), "unknown authority"},
		"no certificate":                   {nil, "no certificate"},
		"no SPIFFE ID":                     {root.chain, "URI SAN"},
		"a malformed leaf":                 {[][]byte{{1}, root.Raw}, "parsing"},
		"a malformed chain":                {[][]byte{member.Raw, {1}, root.Raw}, "parsing"},
	} {
		wantRejection(t, name, client.VerifyPeerCertificate(c.chain, nil), c.want)
	}
}

func TestDialledMemberIsVerified(t *testing.T) {
	root, otherRoot := certify(t, nil, ""), certify(t, nil, "")
	member, uncertified := certify(t, root, memberID), certify(t, otherRoot, memberID)
	foreign := certify(t, otherRoot, foreignMemberID)
	usual := func(*mtls.Config) {}
	rootIs := func(kind identity.AuthorityKind, state identity.AuthorityState) func(*mtls.Config) {
		a := identity.Authority{
			ID: "a1", Kind: kind, State: state, Cert: root.Raw, PublicKey: root.RawSubjectPublicKeyInfo,
		}
		return func(c *mtls.Config) { c.Authorities = func() []identity.Authority { return []identity.Authority{a} } }
	}
	registered := func(keys ...[]byte) func(*mtls.Config) {
		return func(c *mtls.Config) { c.MemberKeys = func(string) ([][]byte, bool) { return keys, true } }
	}
	revoked := rootIs(identity.AuthorityX509, identity.AuthorityRevoked)
	tomorrow := func(c *mtls.Config) { c.Now = func() time.Time { return time.Now().Add(24 * time.Hour) } }
	starting := func(c *mtls.Config) {
		c.Certificate = func() (*tls.Certificate, error) { return nil, errors.New("still starting") }
	}
	for name, c := range map[string]struct {
		peer *certified
		edit func(*mtls.Config)
		want string
	}{
		"the member":                {member, usual, ""},
		"another member":            {certify(t, root, memberID+"2"), usual, "not the member"},
		"another root":              {uncertified, usual, "unknown authority"},
		"an expired certificate":    {member, tomorrow, "expired"},
		"no own chain to compare":   {member, starting, "still starting"},
		"an active authority":       {member, rootIs(identity.AuthorityX509, identity.AuthorityActive), ""},
		"a revoked authority":       {member, revoked, "a1 was revoked"},
		"a revoked JWT authority":   {member, rootIs(identity.AuthorityJWT, identity.AuthorityRevoked), ""},
		"no registered key":         {member, registered(), ""},
		"its registered key":        {uncertified, registered(uncertified.RawSubjectPublicKeyInfo), ""},
		"that key, of another name": {foreign, registered(foreign.RawSubjectPublicKeyInfo), "trust domain"},
	} {
		cfg := mtls.Config{
			TrustDomain: ownDomain,
			Bundle:      func() *identity.Bundle { return &identity.Bundle{TrustDomain: ownDomain, X509: root.chain} },
			Certificate: func() (*tls.Certificate, error) { return &tls.Certificate{Certificate: member.chain}, nil },
		}
		c.edit(&cfg)
		wantRejection(t, name, mtls.Member(cfg, "m2").VerifyPeerCertificate(c.peer.chain, nil), c.want)
	}
}
