package effects

import (
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store/orphaned"
)

// teams has the scopes before and after a view's changes, which may change a scope together with its records.
type teams struct {
	before, after                 *scope.Index
	defaultsBefore, defaultsAfter scope.Defaults
}

// judgeStranding warns if an edit takes a record from its team and leaves it to none, and notes that for check.
func (p *plan) judgeStranding(c view.Change) {
	old, next := c.Old, c.New
	if old == nil || next == nil || !mayStrand(c) {
		return
	}
	if p.teams == nil {
		p.teams = &teams{
			before:         scope.NewIndex(scope.SetOf(p.view.Before.Scopes())),
			after:          scope.NewIndex(scope.SetOf(p.view.Scopes())),
			defaultsBefore: scope.Defaults{TrustDomain: p.cfg.TrustDomain, Clusters: p.view.Before.KubeClusters()},
			defaultsAfter:  scope.Defaults{TrustDomain: p.cfg.TrustDomain, Clusters: p.view.KubeClusters()},
		}
	}
	t := p.teams
	had := t.before.For(old).Holding(old)
	if len(had) == 0 || t.after.For(next).Manages(next, t.defaultsAfter) {
		return
	}
	p.Stranded = append(p.Stranded, orphaned.Note{Record: scope.NameOf(next), Scopes: had})
	if t.before.For(old).Manages(old, t.defaultsBefore) { // otherwise a default ID has stranded it earlier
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
