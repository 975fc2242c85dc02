// Package keyreuse has the rule that federated trust domains share no key. A cluster applies it to the bundles of its
// partners, and to its own bundle to find out whether a partner would accept a new root.
package keyreuse

import (
	"bytes"
	"crypto/x509"
	"fmt"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/server/calls/rpc"
)

// Check returns why the trust domain receiver, whose bundle is own, rejects b as the bundle of td.
func Check(td string, b *identity.FederatedBundle, receiver string, own *identity.Bundle) error {
	if shared := SharedKey(td, b, receiver, own); shared != "" {
		return fmt.Errorf("%w: %s", identity.ErrPrecondition, shared)
	}
	return CheckRootNames(td, b, receiver)
}

// SharedKey describes a key that the bundles of two trust domains have in common, or returns "". other may be nil.
func SharedKey(td string, b *identity.FederatedBundle, otherName string, other *identity.Bundle) string {
	if other == nil {
		return ""
	}
	const format = "the bundle of %q contains %s that also belongs to %q. The owner of that key could impersonate " +
		"workloads of both trust domains. Check the endpoint URL"
	for _, der := range b.X509 {
		if rootcert.KeyIn(der, other.X509...) {
			return fmt.Sprintf(format, td, "an X.509 authority (sha256 "+rpc.Fingerprint(der)+")", otherName)
		}
	}
	for kid, key := range b.JWT {
		for _, k := range other.JWT {
			if bytes.Equal(k, key) {
				return fmt.Sprintf(format, td, fmt.Sprintf("a JWT key (%q)", rpc.ShortText(kid)), otherName)
			}
		}
	}
	return ""
}

// CheckRootNames rejects a bundle for td with a root that names another of the known trust domains.
func CheckRootNames(td string, b *identity.FederatedBundle, known ...string) error {
	for _, name := range RootNames(b) {
		if name != td && slices.Contains(known, name) {
			return fmt.Errorf("%w: a root certificate in the bundle belongs to %q, not to trust domain %q. Its owner "+
				"could impersonate workloads of both. Check the endpoint URL and the bundle, and give each trust "+
				"domain its own root", identity.ErrInvalid, name, td)
		}
	}
	return nil
}

// RootNames returns the trust domains in the URIs of a bundle's roots.
func RootNames(b *identity.FederatedBundle) (names []string) {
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
