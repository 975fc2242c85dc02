package push

import (
	"bytes"
	"crypto/x509"
	"encoding/hex"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/distrust"
	"countersign.io/countersign/server/internal/holders"
)

// revokedForProxies is revokedAuthorities for the current state.
func (s *Service) revokedForProxies(bundle *identity.Bundle) []string {
	all, trusted := s.cfg.State.Authorities(), bundle.X509
	if holders.HasUpstreamCluster(s.cfg.State.Foreign()) {
		trusted = slices.Concat(trusted, s.cfg.Compromised.Roots(leftInHaste(all, s.cfg.State.Rotations())))
	}
	return revokedAuthorities(all, trusted)
}

// leftInHaste returns the root of the last rotation's old authority, unless that rotation followed a compromise, as it
// does after every taint in the upstream cluster. Any other taint only hastened the renewals. Proxies must not take
// that root for stolen, because they never forget it, and a restore of the upstream cluster may bring it back.
func leftInHaste(all []identity.Authority, rotations []identity.Rotation) (roots [][]byte) {
	for _, r := range rotations {
		for _, a := range all {
			if a.ID == r.Old && len(a.Roots) > 0 && !r.Compromised {
				roots = append(roots, a.Roots[0])
			}
		}
	}
	return roots
}

// revokedAuthorities returns the IDs of the X.509 authorities whose connections proxies must close. These are the
// tainted and revoked ones, which the state keeps until their certificates end, and the upstream's roots that fell with
// them. A revocation without a taint is how an ordinary rotation ends, which must cut no connection. trusted holds the
// bundle's roots.
func revokedAuthorities(all []identity.Authority, trusted [][]byte) (ids []string) {
	for _, a := range all {
		if revokedBeforeCompromise(a, all) {
			ids = append(ids, a.ID)
		}
		if a.Kind != identity.AuthorityX509 || !distrust.Compromised(a) {
			continue
		}
		ids = append(ids, a.ID)
		if !tookItsRootAlong(a, all, trusted) {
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

// tookItsRootAlong reports whether a compromised authority was the last to sign below an upstream's root that is no
// longer trusted. That is how the state shows a stolen root of the upstream, whose thief needs none of our authorities.
// Only the leader hears of the theft itself.
func tookItsRootAlong(a identity.Authority, all []identity.Authority, trusted [][]byte) bool {
	if len(a.Roots) == 0 {
		return false
	}
	isRoot := func(der []byte) bool { return bytes.Equal(der, a.Roots[0]) }
	signedLater := func(b identity.Authority) bool { return isRoot(b.Anchor()) && b.RetiredAt.After(a.RetiredAt) }
	return !slices.ContainsFunc(trusted, isRoot) && !slices.ContainsFunc(all, signedLater)
}
