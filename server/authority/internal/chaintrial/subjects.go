package chaintrial

import (
	"context"
	"crypto/x509"
	"crypto/x509/pkix"
	"net/url"
	"slices"
	"strings"

	"countersign.io/countersign/ca/nameconstraint"
	"countersign.io/countersign/identity"
)

// This file tries the cluster's certificates against other verifiers than Go's, which package ca has already asked.

const withoutSubject = "every X.509-SVID without a subject"

const changeConstraints = "have the upstream CA's certificates issued with constraints that all verifiers accept " +
	"(docs/operate/offline-root.md#name-constraints)"

// chain is an authority's chain, as other verifiers see it.
type chain struct {
	*nameconstraint.Chain
	authority  *x509.Certificate
	constrains bool                       // it has name constraints
	domains    []string                   // all that its DNS constraints permit or exclude
	everySVID  []nameconstraint.Rejection // these do not depend on an SVID's issuer, subject or further names
}

func (t *Trial) readChain(a *identity.Authority) (*chain, error) {
	certs, err := nameconstraint.ChainOf(a)
	if err != nil {
		return nil, err
	}

	c := &chain{Chain: nameconstraint.Read(certs), authority: certs[len(certs)-1]}
	for _, cert := range certs {
		c.constrains = c.constrains || nameconstraint.In(cert)
		c.domains = slices.Concat(c.domains, cert.PermittedDNSDomains, cert.ExcludedDNSDomains)
	}
	svid := &x509.Certificate{URIs: []*url.URL{{Scheme: "spiffe", Host: t.TrustDomain}}}
	c.everySVID = slices.Concat(c.Rejections, c.Check(svid))
	return c, nil
}

// change is a move from one chain to another.
type change struct{ old, next *chain }

// accepted reports whether a verifier accepts a certificate under the old chain. nil stands for any SVID.
func (c change) accepted(verifier string, cert *x509.Certificate) bool {
	rejections := c.old.everySVID
	if cert != nil {
		rejections = slices.Concat(rejections, c.old.Check(cert))
	}
	return !slices.ContainsFunc(rejections, func(r nameconstraint.Rejection) bool { return r.Verifier == verifier })
}

// breakages returns one Breakage for each reason among the rejections of a certificate.
func (c change) breakages(who string, cert *x509.Certificate, rejections []nameconstraint.Rejection) (all []Breakage) {
	for _, r := range rejections {
		i := slices.IndexFunc(all, func(b Breakage) bool { return b.reason == r.Reason })
		if i < 0 {
			i = len(all)
			all = append(all, Breakage{
				who: who, reason: r.Reason, Remedy: c.remedy(cert, r), Unsupported: r.Unsupported,
			})
		}

		b := &all[i]
		if !slices.Contains(b.Verifiers, r.Verifier) {
			b.Verifiers = append(b.Verifiers, r.Verifier)
		}
		b.Holds = b.Holds || (!r.Unsupported && c.accepted(r.Verifier, cert))
		b.what = "is rejected by " + listOf(b.Verifiers) + ", because " + r.Reason
	}
	return all
}

func (c change) remedy(cert *x509.Certificate, r nameconstraint.Rejection) string {
	switch {
	case r.Unsupported:
		return "if any of your programs use such a library, " + changeConstraints
	case r.CommonNameOf == nil:
		return changeConstraints
	case r.CommonNameOf == c.next.authority:
		return "replace this authority, so that the cluster requests a common name with a space. The upstream CA " +
			"must allow that name"
	case cert == nil:
		return "have that CA's certificate issued with a common name that has a space and no dot, so that it is no " +
			"host name"
	}
	return "give the certificate a DNS name that the chain permits, or change its common name"
}

// listOf names verifiers in a sentence.
func listOf(verifiers []string) string {
	list := strings.Join(verifiers, ", ")
	if i := strings.LastIndex(list, ", "); i >= 0 {
		return list[:i] + " and " + list[i+len(", "):]
	}
	return list
}

// trySubjects tries the chain itself, the members' issuers, and the subject that x509_hashed_subject adds.
func (t *Trial) trySubjects(ctx context.Context, c change) []Breakage {
	try := func(who string, cert *x509.Certificate) []Breakage {
		return c.breakages(who, cert, c.next.Check(cert))
	}
	broken := slices.Concat(c.breakages("every X.509-SVID", nil, c.next.everySVID),
		c.breakages(withoutSubject, nil, c.next.WithoutSubject))

	for _, m := range t.State.Members() {
		broken = append(broken, try("every X.509-SVID from member "+m.ID, issuer(nameconstraint.IssuerName(m.ID)))...)
	}

	if t.HashedSubject {
		hashed := &x509.Certificate{Subject: pkix.Name{SerialNumber: "HASH"}}
		broken = append(broken, try("every X.509-SVID with a subject from x509_hashed_subject", hashed)...)
	}
	return broken
}

// issuer returns the template of a member's issuer. It lacks the random serial number at the end of the subject.
func issuer(commonName string) *x509.Certificate {
	return &x509.Certificate{
		IsCA: true, Subject: pkix.Name{Organization: []string{identity.Organization}, CommonName: commonName},
	}
}
