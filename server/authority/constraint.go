package authority

import (
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
)

// A stored authority may be constrained to the trust domain's URIs, which many verifiers reject (see package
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
// not have.
func (u *upstreamLoop) constrainedForNothing(active *identity.Authority) bool {
	if u.cfg.Keys.NameConstraint || u.cfg.Rotating.Manual || u.constrains == active.ID {
		return false
	}
	return u.upstreamView().above.Unconstrained && u.constrained(active)
}

// signsUnconstrained reports whether a downstream authority signed now would be free of our name constraint. Only then
// should the downstream cluster replace its authority.
func (s *Service) signsUnconstrained() bool {
	if s.cfg.Keys.NameConstraint {
		return false
	}
	active, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive)
	return ok && !s.constrained(active)
}

// upstreamMustConstrain says what each kind of upstream needs to add the constraint.
const upstreamMustConstrain = "The upstream CA must support name constraints. Vault needs version 1.19 or later, a " +
	"Google CA pool must allow them, and an upstream Countersign cluster needs ca.name_constraint too " +
	"(docs/operate/upstream-ca.md)"

// lacksConstraint reports whether ca.name_constraint is on, and an authority below an upstream can sign the URIs of
// another trust domain all the same. Unlike constrained, it accepts further constraints of the upstream's own.
func (s *Service) lacksConstraint(a *identity.Authority) bool {
	confines := func(der []byte) bool {
		c, err := x509.ParseCertificate(der)
		return err == nil && slices.Equal(slices.Compact(c.PermittedURIDomains), []string{s.cfg.TrustDomain.Name()})
	}
	return s.cfg.Keys.NameConstraint && len(a.Roots) > 0 && !confines(a.Cert) && !slices.ContainsFunc(a.Chain, confines)
}

// lifeSlack is by how much an authority may outlast ca.ttl unremarked: the upstream has its own clock.
const lifeSlack = time.Hour

// compareWithRequest checks that the upstream signed what it was asked for; package ca has checked that the result
// works. Only a cluster's first authority is refused, because refusing a renewal would end all issuance.
func (u *upstreamLoop) compareWithRequest(a *identity.Authority, first bool) error {
	if u.lacksConstraint(a) {
		if first {
			return fmt.Errorf("%w: ca.name_constraint is on, but %s signed the authority without the constraint. %s",
				identity.ErrPrecondition, u.up, upstreamMustConstrain)
		}
		u.cfg.Log.Error("the upstream CA signed an authority without the name constraint; using the authority anyway",
			"upstream", u.up.String(), "authority", a.ID, "advice", upstreamMustConstrain)
	}
	if a.NotAfter.Sub(u.cfg.Now()) > u.cfg.Keys.ttl()+lifeSlack {
		u.cfg.Log.Warn("the upstream CA signed an authority for longer than ca.ttl; check the upstream's settings "+
			"and clock",
			"upstream", u.up.String(), "authority", a.ID, "not_after", a.NotAfter)
	}
	return nil
}
