package effects

import (
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn/scope"
	"countersign.io/countersign/secret"
	"countersign.io/countersign/server/internal/view"
)

// judgeStranding warns if an edit takes a record from its team, and leaves it to none.
func (p *plan) judgeStranding(c view.Change) {
	old, next := c.Old, c.New
	if old == nil || next == nil || !mayStrand(c) {
		return
	}
	if p.allScopes == nil {
		p.allScopes = scope.SetOf(p.view.Scopes())
	}
	all := p.allScopes
	if len(all) == 0 {
		return
	}
	defaults := scope.Defaults{TrustDomain: p.cfg.TrustDomain, Clusters: p.view.KubeClusters()}
	if all.Manages(old, defaults) && !all.Manages(next, defaults) {
		p.WarnStranded([]string{Describe(next)})
	}
}

// mayStrand reports whether an edit changes anything that a scope judges. It spares the others a look at every scope.
func mayStrand(c view.Change) bool {
	if old, next, ok := view.As[identity.Entry](c); ok {
		sameNames := old.SPIFFEID == next.SPIFFEID && old.CommonName == next.CommonName &&
			slices.Equal(old.DNSNames, next.DNSNames) && slices.Equal(old.IPAddresses, next.IPAddresses)
		return !sameNames || !slices.Equal(old.Selectors, next.Selectors) || next.Powerful() || len(next.JWTClaims) > 0
	}
	if old, next, ok := view.As[identity.Intention](c); ok {
		return old.To != next.To
	}
	if _, next, ok := view.As[secret.Policy](c); ok {
		return next.Guarded
	}
	_, _, isAccount := view.As[identity.ACMEAccount](c)
	return isAccount
}
