// Package nameconstraint predicts which certificates other libraries than Go's reject under a chain's name constraints
// (RFC 5280 section 4.2.1.10).
//
// Go's verifier has accepted every chain that a cluster uses, but the libraries disagree about which names a constraint
// applies to, and about how to compare them. This package only predicts, and never makes a certificate trusted.
// TestRealVerifiers in package chaintrial compares the predictions with the real libraries.
package nameconstraint

import (
	"bytes"
	"crypto/x509"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

// Rejection is one library's reason to reject a certificate.
type Rejection struct {
	Verifier string
	Reason   string // it names the constraint, and is the same for all libraries that reject for the same cause
	// Unsupported says that the library rejects every constraint of this type, whatever names it lists.
	Unsupported bool
	// CommonNameOf is the certificate whose common name the library has read as a host name, or nil.
	CommonNameOf *x509.Certificate
}

// Chain holds the verdicts on a CA's chain, and the constraints for the certificates below that CA.
type Chain struct {
	// Rejections apply to everything below the CA.
	Rejections []Rejection
	// WithoutSubject apply in addition to every leaf whose subject is empty.
	WithoutSubject []Rejection

	rules map[string][]rule // by verifier
}

// Read takes a chain that begins with its root.
func Read(chain []*x509.Certificate) *Chain {
	c := &Chain{rules: map[string][]rule{}}
	for i, cert := range chain {
		if !bytes.Equal(cert.RawSubject, cert.RawIssuer) { // a self-issued CA certificate is exempt
			c.Rejections = append(c.Rejections, c.Check(cert)...)
		}

		r, err := readRule(cert)
		if err != nil {
			reason := fmt.Sprintf("the name constraints of %q cannot be read: %v", label(cert), err)
			c.Rejections = append(c.Rejections, Rejection{Verifier: OpenSSL, Reason: reason})
			continue
		}
		if len(r.subtrees()) == 0 {
			continue
		}
		r.root = i == 0
		if rejection := withoutSubjectInNSS(r); rejection.Reason != "" {
			c.WithoutSubject = append(c.WithoutSubject, rejection)
		}
		for _, v := range verifiers {
			var rejection Rejection
			c.rules[v.name], rejection = v.add(c.rules[v.name], r)
			if rejection.Reason != "" {
				rejection.Verifier = v.name
				c.Rejections = append(c.Rejections, rejection)
			}
		}
	}
	return c
}

// Check returns at most one rejection for each library of the names in one certificate below the CA. The certificate
// may be a template.
func (c *Chain) Check(cert *x509.Certificate) (rejections []Rejection) {
	if len(c.rules) == 0 {
		return nil
	}

	for _, v := range verifiers {
		if r := v.check(c.rules[v.name], cert); r.Reason != "" {
			rejections = append(rejections, r)
		}
	}
	return rejections
}

// ExcludesCommonName reports whether a library reads a CA's common name as a host name that the chain above does not
// allow. The chain begins with its root, and the CA may be a template.
func ExcludesCommonName(above []*x509.Certificate, ca *x509.Certificate) bool {
	onlyName := &x509.Certificate{IsCA: true, DNSNames: ca.DNSNames}
	onlyName.Subject.CommonName = ca.Subject.CommonName
	return slices.ContainsFunc(Read(above).Check(onlyName), func(r Rejection) bool { return r.CommonNameOf != nil })
}

// HasExcludedName reports whether the DNS constraints in an authority's chain exclude its common name.
func HasExcludedName(a *identity.Authority) bool {
	chain, err := ChainOf(a)
	return err == nil && ExcludesCommonName(chain[:len(chain)-1], chain[len(chain)-1])
}

// ChainOf returns an X.509 authority's certificates, from its root to its own.
func ChainOf(a *identity.Authority) ([]*x509.Certificate, error) {
	ders := slices.Concat([][]byte{a.Cert}, a.Chain, [][]byte{a.Anchor()})
	ders = slices.CompactFunc(ders, bytes.Equal) // a self-signed authority is its own root
	slices.Reverse(ders)
	return x509.ParseCertificates(slices.Concat(ders...))
}

// IssuerName returns the common name of a member's issuer. Java applies DNS constraints to the common name of every CA
// in a chain, unless that name cannot be a host's. The space rules that out.
func IssuerName(member string) string { return withSuffix(member, " issuer") }

// AuthorityName returns the common name of an authority whose chain does not allow the name of its trust domain.
func AuthorityName(trustDomain string) string { return withSuffix(trustDomain, " authority") }

// withSuffix replaces the name's dots. Under any name constraint, some releases of AWS-LC, such as 1.73, reject a CA
// whose common name has both a dot and a space.
func withSuffix(name, suffix string) string {
	const longest = 64 // RFC 5280 appendix A, ub-common-name
	name = strings.ReplaceAll(name, ".", "-")
	return name[:min(len(name), longest-len(suffix))] + suffix
}

// label names a certificate in a message. It leaves out the rest of the subject, because the serial number in an
// authority's subject differs after each renewal.
func label(c *x509.Certificate) string {
	if c.Subject.CommonName != "" {
		return c.Subject.CommonName
	}
	return c.Subject.String()
}
