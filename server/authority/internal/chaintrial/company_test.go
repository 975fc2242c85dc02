package chaintrial

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"iter"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/state"
)

const trustDomain = "prod.example.org"

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func newKey() *ecdsa.PrivateKey { return must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)) }

// company is an upstream CA with a generated chain.
type company struct {
	certs []*x509.Certificate // from the root to the signer
	key   crypto.Signer
	// onlyName is the one common name that its policy allows; empty: it allows all.
	onlyName string
}

// newCompany takes the certificates from the root down, separated by "|". Each is a list of words:
//
//   - +DNS:example.org permits a subtree, and -DNS:example.org excludes it. The other types are URI, IP, email, UPN,
//     RID and dir. A directory name is an organization, which a slash and a common name may follow.
//   - lax makes the constraints non-critical.
//   - CN=NAME and email=ADDRESS change the subject.
func newCompany(chain string) *company {
	c := new(company)
	for words := range strings.SplitSeq(chain, "|") {
		key := newKey()
		template := caTemplate(strings.Fields(words))
		parent, signer := template, crypto.Signer(key)
		if c.key != nil {
			parent, signer = c.certs[len(c.certs)-1], c.key
		}
		der := must(x509.CreateCertificate(rand.Reader, template, parent, key.Public(), signer))
		c.certs, c.key = append(c.certs, must(x509.ParseCertificate(der))), key
	}
	return c
}

type subtree struct{ Base asn1.RawValue }

func caTemplate(words []string) *x509.Certificate {
	template := &x509.Certificate{
		Subject:   pkix.Name{Organization: []string{"Corp"}, CommonName: "Corp CA", SerialNumber: rand.Text()},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(100 * time.Hour),
		KeyUsage: x509.KeyUsageCertSign, BasicConstraintsValid: true, IsCA: true,
	}
	var constraints struct {
		Permitted []subtree `asn1:"optional,tag:0"`
		Excluded  []subtree `asn1:"optional,tag:1"`
	}
	for _, word := range words {
		switch attribute, value, _ := strings.Cut(word, "="); {
		case word[0] == '+':
			constraints.Permitted = append(constraints.Permitted, newSubtree(word[1:]))
		case word[0] == '-':
			constraints.Excluded = append(constraints.Excluded, newSubtree(word[1:]))
		case attribute == "CN":
			template.Subject.CommonName = value
		case attribute == "email":
			template.Subject.ExtraNames = []pkix.AttributeTypeAndValue{{
				Type:  asn1.ObjectIdentifier{1, 2, 840, 113549, 1, 9, 1},
				Value: asn1.RawValue{Tag: asn1.TagIA5String, Bytes: []byte(value)},
			}}
		}
	}

	if len(constraints.Permitted)+len(constraints.Excluded) > 0 {
		template.ExtraExtensions = []pkix.Extension{{
			Id: asn1.ObjectIdentifier{2, 5, 29, 30}, Critical: !slices.Contains(words, "lax"),
			Value: must(asn1.Marshal(constraints)),
		}}
	}
	return template
}

func newSubtree(word string) subtree {
	kind, value, _ := strings.Cut(word, ":")
	tags := map[string]int{"UPN": 0, "email": 1, "DNS": 2, "dir": 4, "URI": 6, "IP": 7, "RID": 8}
	base := asn1.RawValue{Class: asn1.ClassContextSpecific, Tag: tags[kind], Bytes: []byte(value)}
	switch kind {
	case "IP":
		_, network, _ := net.ParseCIDR(value)
		base.Bytes = slices.Concat([]byte(network.IP), network.Mask)
	case "dir":
		organization, commonName, _ := strings.Cut(value, "/")
		name := pkix.Name{Organization: []string{organization}, CommonName: commonName}
		base.IsCompound, base.Bytes = true, must(asn1.Marshal(name.ToRDNSequence()))
	case "UPN":
		oid := must(asn1.Marshal(asn1.ObjectIdentifier{1, 3, 6, 1, 4, 1, 311, 20, 2, 3}))
		base.IsCompound, base.Bytes = true, append(oid, must(asn1.MarshalWithParams(value, "explicit,tag:0,utf8"))...)
	case "RID":
		base.Bytes = []byte{42, 3, 4} // 1.2.3.4
	}
	return subtree{base}
}

func (c *company) String() string { return "test:company" }

func (c *company) Sign(_ context.Context, req *x509.CertificateRequest,
	ttl time.Duration) (cert []byte, chain, roots [][]byte, err error) {
	if c.onlyName != "" && req.Subject.CommonName != c.onlyName {
		return nil, nil, nil, identity.ErrDenied
	}
	template := caTemplate(nil)
	template.RawSubject, template.URIs, template.NotAfter = req.RawSubject, req.URIs, time.Now().Add(ttl)
	for _, above := range c.certs[1:] {
		chain = append(chain, above.Raw)
	}
	cert, err = x509.CreateCertificate(rand.Reader, template, c.certs[len(c.certs)-1], req.PublicKey, c.key)
	return cert, chain, [][]byte{c.certs[0].Raw}, err
}

// cluster has a real CA under an upstream.
type cluster struct {
	*ca.CA
	config    ca.Config
	authority identity.Authority
}

// newCluster fails if package ca rejects the upstream's chain.
func newCluster(t *testing.T, config ca.Config, up ca.Upstream) (*cluster, error) {
	t.Helper()
	config.MemberName = "ca-1"
	if config.TrustDomain.IsZero() {
		config.TrustDomain = spiffeid.RequireTrustDomainFromString(trustDomain)
	}
	a, key, err := ca.NewX509AuthorityUnder(t.Context(), config.TrustDomain, identity.P256, up, nil, 48*time.Hour,
		time.Now)
	if key == nil {
		return nil, err
	}

	c := &cluster{CA: must(ca.New(config)), config: config, authority: a}
	open := func(identity.Authority) (crypto.Signer, error) {
		return must(x509.ParsePKCS8PrivateKey(key)).(crypto.Signer), nil
	}
	if err := c.SetAuthorities([]identity.Authority{a}, open); err != nil {
		t.Fatalf("the CA cannot use its authority: %v", err)
	}
	return c, nil
}

func (c *cluster) id() spiffeid.ID { return spiffeid.RequireFromPath(c.config.TrustDomain, "/web") }

func (c *cluster) String() string { return "test:main" }

// Sign makes the cluster the upstream of a downstream cluster.
func (c *cluster) Sign(_ context.Context, req *x509.CertificateRequest,
	ttl time.Duration) (cert []byte, chain, roots [][]byte, err error) {
	cert, chain, err = c.SignDownstream(c.id(), req.PublicKey, ttl)
	return cert, chain, c.authority.Roots, err
}

// trial returns a Trial for the cluster, with one entry for the names.
func (c *cluster) trial(names string) *Trial {
	return &Trial{
		Settings: Settings{HashedSubject: c.config.HashedSubject}, TrustDomain: c.config.TrustDomain.Name(),
		State: oneEntry{names: parseNames(names)}, Now: time.Now,
	}
}

// parseNames reads a list of DNS names and IP addresses, in which CN=NAME is the common name.
func parseNames(words string) (names identity.Issuance) {
	for word := range strings.FieldsSeq(words) {
		switch commonName, ok := strings.CutPrefix(word, "CN="); {
		case ok:
			names.CommonName = commonName
		case net.ParseIP(word) != nil:
			names.IPAddresses = append(names.IPAddresses, word)
		default:
			names.DNSNames = append(names.DNSNames, word)
		}
	}
	return names
}

// oneEntry is the state of a cluster with one member and one entry.
type oneEntry struct {
	state.Reader
	names identity.Issuance
}

func (oneEntry) ACMEAccounts() []identity.ACMEAccount { return nil }
func (oneEntry) Members() []identity.Member           { return []identity.Member{{ID: "ca-1"}} }
func (oneEntry) Bundle() *identity.Bundle             { return new(identity.Bundle) }
func (oneEntry) Federations() []identity.Federation   { return nil }
func (oneEntry) Revision() uint64                     { return 1 }

func (s oneEntry) EntriesFor(func(string) bool) iter.Seq[*identity.Entry] {
	return slices.Values([]*identity.Entry{{
		ID: "web", DNSNames: s.names.DNSNames, IPAddresses: s.names.IPAddresses, CommonName: s.names.CommonName,
	}})
}
