package ca

import (
	"crypto/x509"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// An authority may be constrained to the URIs of its trust domain. That matters where another trust domain has the same
// root: the constraint is then all that keeps one from signing the other's names. But it must be critical (RFC 5280
// section 4.2.1.10), and verifiers that do not know constraints of URIs must then refuse whatever is below it, as
// rustls and Python's cryptography do. So it is left out unless it is asked for.

// addConstraint puts the constraint into the template of an authority.
func addConstraint(tmpl *x509.Certificate, td spiffeid.TrustDomain) {
	tmpl.PermittedURIDomains = []string{td.Name()}
	tmpl.PermittedDNSDomainsCritical = true // Go's name for the criticality of all name constraints
}

// Constrained reports whether a certificate has the name constraint that Countersign makes, and no other.
func Constrained(td spiffeid.TrustDomain, c *x509.Certificate) bool {
	others := len(c.ExcludedURIDomains) + len(c.PermittedDNSDomains) + len(c.ExcludedDNSDomains) +
		len(c.PermittedEmailAddresses) + len(c.ExcludedEmailAddresses) +
		len(c.PermittedIPRanges) + len(c.ExcludedIPRanges)
	return slices.Equal(c.PermittedURIDomains, []string{td.Name()}) && others == 0
}
