package federations

import (
	"fmt"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/keyreuse"
)

// A root's URI may name another trust domain than its bundle's (X509-SVID, section 3.2), as when a company's root signs
// for several. But a root that names this trust domain or another partner is probably theirs, even if their bundle does
// not have it at the moment, and its owner could sign names in both.

// checkRootNames refuses a bundle for td with a root that names another partner.
func (s *Service) checkRootNames(td string, b *identity.FederatedBundle) error {
	var known []string
	for _, f := range s.cfg.State.Federations() {
		known = append(known, f.TrustDomain)
	}
	return keyreuse.CheckRootNames(td, b, known...)
}

// checkNewPartner refuses a trust domain that an existing partner's root names. checkRootNames would otherwise reject
// every later bundle of that partner.
func (s *Service) checkNewPartner(td string) error {
	for _, f := range s.cfg.State.Federations() {
		if f.TrustDomain != td && f.Bundle != nil && slices.Contains(keyreuse.RootNames(f.Bundle), td) {
			return fmt.Errorf("%w: a root certificate of the federated trust domain %q belongs to %q, so its owner "+
				"could impersonate workloads of both. Federate with only one of them, or give each its own root",
				identity.ErrPrecondition, f.TrustDomain, td)
		}
	}
	return nil
}
