package push

import (
	"crypto/x509"
	"encoding/hex"
	"slices"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/server/authority/rootban"
)

// revokedForProxies is revokedAuthorities for the current state.
func (s *Service) revokedForProxies(bundle *identity.Bundle) []string {
	return revokedAuthorities(rootban.Read(s.cfg.State, s.cfg.Compromised, s.cfg.Now()), bundle.X509)
}

// revokedAuthorities returns the IDs of the X.509 authorities whose connections proxies must close. These are the
// tainted and revoked ones, which the state keeps until their certificates end, and the upstream's roots that fell with
// them. A revocation without a taint is how an ordinary rotation ends, which must cut no connection. trusted holds the
// bundle's roots.
func revokedAuthorities(bans *rootban.View, trusted [][]byte) (ids []string) {
	all := bans.Authorities
	for _, a := range all {
		if a.Kind != identity.AuthorityX509 {
			continue
		}
		if distrust.Compromised(a) || revokedBeforeCompromise(a, all) {
			ids = append(ids, a.ID)
		}
	}

	stolen := bans.ForProxies(trusted)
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
