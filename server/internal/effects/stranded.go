package effects

import (
	"countersign.io/countersign/internal/authn/scope"
	"countersign.io/countersign/server/internal/view"
)

// judgeStranding warns if an edit takes a record from its team, and leaves it to none.
func (p *plan) judgeStranding(c view.Change) {
	old, next := c.Old, c.New
	if old == nil || next == nil || scope.NameOf(old) == "" {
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
