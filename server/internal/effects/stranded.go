package effects

import (
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn/scope"
)

func (p *plan) strandEntry(old, next *identity.Entry) {
	if old == nil || next == nil {
		return
	}
	if old.SPIFFEID != next.SPIFFEID || old.CommonName != next.CommonName ||
		!slices.Equal(old.Selectors, next.Selectors) || !slices.Equal(old.DNSNames, next.DNSNames) ||
		!slices.Equal(old.IPAddresses, next.IPAddresses) || old.KeepDefault != next.KeepDefault {
		p.strand(old, next)
	}
}

func (p *plan) strandRule(old, next *identity.Intention) {
	if old != nil && next != nil && old.To != next.To {
		p.strand(old, next)
	}
}

// strand warns if an edit takes a record from its team, and leaves it to none. It tries every scope, so its callers
// skip the edits that keep the record's names and workloads.
func (p *plan) strand(old, next any) {
	if p.allScopes == nil {
		p.allScopes = p.view.Scopes()
	}
	if len(p.allScopes) == 0 {
		return
	}
	all := scope.SetOf(p.allScopes)
	defaults := scope.Defaults{TrustDomain: p.cfg.TrustDomain, Clusters: p.view.KubeClusters()}
	if all.Manages(old, defaults) && !all.Manages(next, defaults) {
		p.WarnStranded([]string{Describe(next)})
	}
}
