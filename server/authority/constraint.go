package authority

import (
	"crypto/x509"
	"slices"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/peers"
)

// Earlier versions constrained every authority to the trust domain's URIs, which many verifiers reject (see package
// ca). A member makes a new issuer when it starts, but an authority under an upstream would last for months. The leader
// therefore replaces it as if it had reached half-life.

// constrained reports whether an x509 authority or its chain has our name constraint.
func (s *Service) constrained(a *identity.Authority) bool {
	return slices.ContainsFunc(append([][]byte{a.Cert}, a.Chain...), func(der []byte) bool {
		c, err := x509.ParseCertificate(der)
		return err == nil && ca.Constrained(s.cfg.TrustDomain, c)
	})
}

// constrainedForNothing reports whether the active authority has an unwanted name constraint that a new authority would
// not have. It is false while members of an earlier version remain: one may lead next, and would add the constraint
// again.
func (u *upstreamLoop) constrainedForNothing(active *identity.Authority) bool {
	if u.cfg.Keys.NameConstraint || u.cfg.Rotating.Manual || u.cfg.State.Level() < peers.LevelLastingKeys ||
		u.constrains == active.ID {
		return false
	}
	u.mu.Lock()
	above := u.latest
	u.mu.Unlock()
	return above != nil && above.Unconstrained && u.constrained(active)
}

// signsUnconstrained reports whether a downstream authority signed now would be free of our name constraint. Only then
// should the downstream cluster replace its authority.
func (s *Service) signsUnconstrained() bool {
	if s.cfg.Keys.NameConstraint || s.cfg.State.Level() < peers.LevelLastingKeys {
		return false
	}
	active, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive)
	return ok && !s.constrained(active)
}
