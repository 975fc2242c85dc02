// Package crosscert passes a cluster's cross-certificates to its downstream clusters. Their clients pin the same roots,
// so their members must present the same way from an earlier root to the current one.
//
// A downstream cluster keeps the certificates in its copy of the upstream's bundle, and not in its authorities. They
// therefore disappear as soon as the upstream discards them after a compromise, and they stay when the downstream
// cluster replaces a compromised key of its own, which has signed none of them.
package crosscert

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"slices"

	"countersign.io/countersign/identity"
)

// maxChains is for how many roots a cluster publishes the cross-certificates.
const maxChains = 8

// Chains returns the value of identity.Foreign.CrossChains for a cluster with these authorities. It includes revoked
// roots, because a downstream cluster that was disconnected still signs below one.
func Chains(authorities []identity.Authority) (chains [][]byte) {
	newestFirst := func(a, b identity.Authority) int { return cmp.Compare(b.Sequence, a.Sequence) }
	for _, a := range slices.SortedStableFunc(slices.Values(authorities), newestFirst) {
		if len(a.Vouched) > 0 && len(chains) < maxChains {
			chains = append(chains, slices.Concat(a.Vouched...))
		}
	}
	return chains
}

// Of returns the cross-certificates that lead to an authority's root, in the form of identity.Authority.Vouched.
func Of(a *identity.Authority, foreign []identity.Foreign) (vouched [][]byte) {
	if len(a.Roots) == 0 {
		return a.Vouched
	}
	root, err := x509.ParseCertificate(a.Anchor())
	if err != nil { // the store has checked the root and the chains
		return nil
	}
	for _, f := range foreign {
		for _, chain := range f.CrossChains {
			certs, err := x509.ParseCertificates(chain)
			if err != nil || len(certs) == 0 ||
				!bytes.Equal(certs[0].RawSubjectPublicKeyInfo, root.RawSubjectPublicKeyInfo) {
				continue
			}
			for _, c := range certs {
				vouched = append(vouched, c.Raw)
			}
			return vouched
		}
	}
	return nil
}
