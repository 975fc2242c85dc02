package partners

import (
	"crypto/x509"
	"fmt"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// A root's URI may name another trust domain than its bundle's (X509-SVID, section 3.2), as when a company's root signs
// for several. But a root that names this trust domain or another partner is probably theirs, even if their bundle does
// not have it at the moment, and its owner could sign names in both.

// checkRootNames refuses a bundle for td with a root that names this trust domain or another partner.
func (s *Service) checkRootNames(td string, b *identity.FederatedBundle) error {
	known := []string{s.cfg.TrustDomain.Name()}
	for _, f := range s.cfg.State.Federations() {
		known = append(known, f.TrustDomain)
	}
	for _, name := range rootNames(b) {
		if name != td && slices.Contains(known, name) {
			return fmt.Errorf("%w: a root certificate in the bundle belongs to %q, not to trust domain %q. Its owner "+
				"could impersonate workloads of both. Check the endpoint URL and the bundle, and give each trust "+
				"domain its own root", identity.ErrInvalid, name, td)
		}
	}
	return nil
}

// checkNewPartner refuses a trust domain that an existing partner's root names. checkRootNames would otherwise reject
// every later bundle of that partner.
func (s *Service) checkNewPartner(td string) error {
	for _, f := range s.cfg.State.Federations() {
		if f.TrustDomain != td && f.Bundle != nil && slices.Contains(rootNames(f.Bundle), td) {
			return fmt.Errorf("%w: a root certificate of the federated trust domain %q belongs to %q, so its owner "+
				"could impersonate workloads of both. Federate with only one of them, or give each its own root",
				identity.ErrPrecondition, f.TrustDomain, td)
		}
	}
	return nil
}

// rootNames returns the trust domains in the URIs of a bundle's roots.
func rootNames(b *identity.FederatedBundle) (names []string) {
	for _, der := range b.X509 {
		root, err := x509.ParseCertificate(der)
		if err != nil { // the store rejects it
			continue
		}
		for _, uri := range root.URIs {
			if td, err := spiffeid.TrustDomainFromURI(uri); err == nil {
				names = append(names, td.Name())
			}
		}
	}
	return names
}
