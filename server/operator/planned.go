package operator

import (
	"context"
	"slices"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/state/pages"
	"countersign.io/countersign/server/internal/effects"
)

// Planned has the kinds of records that this package writes. They check a record against the state after a change.
type Planned struct{ present, after *Service }

// Planned returns the checks for changes that lead to the given state.
func (s *Service) Planned(after State, access Access) Planned {
	cfg := s.cfg
	cfg.State, cfg.Access = after, access
	return Planned{s, New(cfg)}
}

// alone returns the kinds for a single change, which leaves all other records as they are.
func (s *Service) alone() Planned { return Planned{s, s} }

// EntryIDs returns n new IDs in ascending order, which is the order of the entries of one transaction.
func (p Planned) EntryIDs(n int) []string {
	ids, now := make([]string, n), p.present.cfg.Now()
	for i := range ids {
		ids[i] = newEntryID(now)
	}
	slices.Sort(ids)
	return ids
}


// CheckKubeCluster validates a registration that replaces old, which may be nil. otherKeys says that it must be written
// by ReplaceKubeCluster.
//
// Deprecated: KubeClusters makes these checks.
func (p Planned) CheckKubeCluster(ctx context.Context, old *identity.KubeCluster,
	req *adminv1.KubeCluster) (otherKeys bool, warnings []string, _ error) {
	var r effects.Report
	k := api.KubeClusterFromWire(req)
	if old == nil && len(p.present.cfg.State.KubeClusters()) > 0 { // other callers get this warning from the Planner
		r.WarnOfFurtherCluster(k.Name, pages.All(p.after.cfg.State.Entries), p.present.cfg.Now())
	}

	_, err := p.KubeClusters(req).Plan(ctx, &r, old, k)
	return old != nil && kube.OtherKeys(old, k), r.Texts(), err
}
