package authority

import (
	"errors"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
)

// This file keeps an upstream's stolen root from returning to the bundle.
//
// An authority's record lists all roots that the upstream had when it signed. The authority that an emergency rotation
// creates therefore lists the stolen root too. The bundle falls back on those lists whenever the state has no roots of
// the upstream, so the leader must not store an empty set of roots while such an authority is trusted.

var errUpstreamRevoked = errors.New("the upstream uses a CA key that it revoked earlier, so this cluster rejects " +
	"that key. If the upstream was restored from a backup, follow " +
	"docs/fix/stolen-authority.md#restore-a-backup-from-before-the-theft there")

// learnRevoked records the keys that the upstream has revoked. It rejects a bundle that has only revoked roots.
func (u *upstreamLoop) learnRevoked(above *identity.Above) error {
	u.cfg.Compromised.Add(u.upstreamBundle().RevokedKeys...) // an earlier leader may have heard of more
	u.cfg.Compromised.Add(above.Compromised...)
	if len(above.X509) > 0 && len(u.cfg.Compromised.Roots(above.X509)) == 0 {
		return errUpstreamRevoked
	}
	return nil
}

// rootsToKeep returns the roots of the trusted authorities that also list a root which has left the bundle. A
// company's CA reports no theft, so any such root may be stolen.
func (s *Service) rootsToKeep() (roots [][]byte) {
	trusted := s.cfg.State.Bundle().X509
	hasLeft := func(root []byte) bool { return !rootcert.KeyIn(root, trusted...) }
	for _, a := range s.cfg.State.Authorities() {
		if a.State.Vouched() && slices.ContainsFunc(a.Roots, hasLeft) {
			roots = append(roots, a.Anchor())
		}
	}
	return s.cfg.Compromised.Roots(roots)
}
