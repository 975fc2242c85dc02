package push

import (
	"crypto/x509"
	"encoding/hex"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/rootcert"
	"countersign.io/countersign/internal/revocation/distrust"
	"countersign.io/countersign/internal/state/featurelevel"
	"countersign.io/countersign/server/internal/holders"
)

// revokedForProxies is revokedAuthorities for the current state.
func (s *Service) revokedForProxies(bundle *identity.Bundle) []string {
	return revokedAuthorities(s.cfg.State.Authorities(), bundle.X509, s.revokedAbove())
}

// revokedAbove returns the keys that the upstream cluster has revoked, or nil if this member cannot know them.
func (s *Service) revokedAbove() *distrust.List {
	foreign := s.cfg.State.Foreign()
	if !holders.HasUpstreamCluster(foreign) {
		return nil
	}
	// Below the feature level only the leader has the keys. The others see just the emergency rotation that follows.
	replicated := s.cfg.ClusterLevel != nil && s.cfg.ClusterLevel() >= featurelevel.UpstreamRevokedKeys
	emergency := func(r identity.Rotation) bool { return r.Kind == identity.AuthorityX509 && r.Compromised }
	if !replicated && slices.ContainsFunc(s.cfg.State.Rotations(), emergency) {
		return nil
	}
	keys := new(distrust.List)
	keys.Add(s.cfg.Compromised.Hashes()...)
	for _, f := range foreign {
		keys.Add(f.RevokedKeys...)
	}
	return keys
}

// revokedAuthorities returns the IDs of the X.509 authorities whose connections proxies must close. These are the
// tainted and revoked ones, which the state keeps until their certificates end, and the upstream's roots that fell with
// them. A revocation without a taint is how an ordinary rotation ends, which must cut no connection. trusted holds the
// bundle's roots, and above is the result of revokedAbove.
func revokedAuthorities(all []identity.Authority, trusted [][]byte, above *distrust.List) (ids []string) {
	var stolen [][]byte
	for _, a := range all {
		if a.Kind != identity.AuthorityX509 {
			continue
		}
		if distrust.Compromised(a) || revokedBeforeCompromise(a, all) {
			ids = append(ids, a.ID)
		}
		if hasStolenRoot(a, all, trusted, above) {
			stolen = append(stolen, a.Roots[0])
		}
	}
	if len(stolen) == 0 {
		return ids
	}
	for _, a := range all { // each certificate for a stolen key may give it another ID
		if len(a.Roots) == 0 || !rootcert.KeyIn(a.Roots[0], stolen...) {
			continue
		}
		root, err := x509.ParseCertificate(a.Roots[0])
		if err != nil || len(root.SubjectKeyId) == 0 { // proxies know an authority only by that ID
			continue
		}
		if id := hex.EncodeToString(root.SubjectKeyId); !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	return ids
}

// revokedBeforeCompromise reports whether an ordinary rotation below an upstream revoked the authority, and a later one
// was compromised. Its certificates still chain to the upstream's root, and the attacker may have had its key too.
func revokedBeforeCompromise(a identity.Authority, all []identity.Authority) bool {
	if a.State != identity.AuthorityRevoked || len(a.Roots) == 0 || distrust.Compromised(a) {
		return false
	}
	return slices.ContainsFunc(all, func(b identity.Authority) bool {
		return b.Kind == a.Kind && distrust.Compromised(b) && b.Revision > a.Revision
	})
}

// hasStolenRoot reports whether the upstream's root above an authority has left the bundle because it was stolen. An
// attacker who has that root needs none of our authorities, so proxies must reject the root itself.
//
// Proxies never forget such a root, and a restore of the upstream cluster may bring back one that merely left. So that
// cluster decides about its own roots, whatever this cluster has tainted. A company's CA reports no theft. Its root
// counts as stolen if our last authority below it was compromised, and an upstream cluster in between, if there is
// one, has revoked its own authority too.
//
// Proxies reject the root's key, so a root has not left while the bundle has any certificate for that key. Otherwise
// they would reject every SVID after a company has extended its root.
func hasStolenRoot(a identity.Authority, all []identity.Authority, trusted [][]byte, above *distrust.List) bool {
	if len(a.Roots) == 0 || rootcert.KeyIn(a.Roots[0], trusted...) {
		return false
	}
	anyRevoked := func(certs [][]byte) bool { return len(above.Roots(certs)) < len(certs) }
	if anyRevoked(a.Roots[:1]) {
		return true
	}
	if above != nil && !anyRevoked(a.Chain) {
		return false
	}
	signedLater := func(b identity.Authority) bool {
		return b.RetiredAt.After(a.RetiredAt) && rootcert.KeyIn(b.Anchor(), a.Roots[0])
	}
	return distrust.Compromised(a) && !slices.ContainsFunc(all, signedLater)
}
