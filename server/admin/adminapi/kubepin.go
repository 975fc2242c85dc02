package adminapi

import (
	"context"
	"fmt"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
)

func withSelector(e *identity.Entry, s identity.Selector) *identity.Entry {
	next := *e
	next.Selectors = identity.SortSelectors(append(slices.Clone(e.Selectors), s))
	return &next
}

// sharedEntries returns all stored entries that name no cluster, including expired ones.
func (s *Service) sharedEntries() (shared []*identity.Entry) {
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Entry
		page, after = s.cfg.State.Entries(after, 1000)
		for _, e := range page {
			if e.SharedByClusters() {
				shared = append(shared, e)
			}
		}
	}
	return shared
}

// excludeEarlierEntries keeps the stored entries that name no cluster away from the members' own Kubernetes cluster.
// Nobody could answer a refusal of its registration, and the members' pods get no identities until that is done.
//
// Such entries were written for the first cluster, so that one excludes none.
func (s *Service) excludeEarlierEntries(k *identity.KubeCluster) {
	if len(s.cfg.State.KubeClusters()) == 0 {
		return
	}

	k.EntriesAfter = s.cfg.Now().UTC()
	for _, e := range s.sharedEntries() {
		if e.CreatedAt.After(k.EntriesAfter) { // the clock of the member that created it was ahead
			k.EntriesAfter = e.CreatedAt.UTC()
		}
	}
}

// registerPinning registers a further Kubernetes cluster. The same transaction limits to the cluster pinTo the entries
// that would give their IDs to the new one's pods too. Managed entries stay as they are, because their owners would
// undo the change, so they still refuse the registration. So do the entries that pinTo excludes, because its selector
// would give their IDs to its pods.
func (s *Service) registerPinning(ctx context.Context, kind write.Kind[identity.KubeCluster], pinTo string,
	old, k *identity.KubeCluster) (_ identity.KubeCluster, warnings []string, _ error) {
	target, ok := s.cfg.State.KubeCluster(pinTo)
	if !ok || pinTo == k.Name {
		return *k, nil, fmt.Errorf("%w: --pin-entries-to %.100q must name another Kubernetes cluster that is "+
			"registered. To list the clusters, run: `countersign kube list`", identity.ErrInvalid, pinTo)
	}

	var pins []*write.Change
	entries, now := s.alone().Entries(), s.cfg.Now()
	for _, e := range s.sharedEntries() {
		if effects.SharedByClusters(e, now) && e.ManagedBy == "" && !target.Excludes(e) {
			pins = append(pins, entries.Change(e, withSelector(e, effects.ClusterSelector(e, pinTo))))
		}
	}

	plan := kind.Plan
	kind.Plan = func(ctx context.Context, r *effects.Report,
		old, next *identity.KubeCluster) (write.Write[identity.KubeCluster], error) {
		r.Summarize("%s would be limited to Kubernetes cluster %s", prose.Count(len(pins), "entry", "entries"), pinTo)
		return plan(ctx, r, old, next)
	}
	warnings, err := write.CommitAfter(ctx, s.cfg.Writes, pins, &kind, old, k)
	if err != nil {
		return *k, nil, err
	}

	s.cfg.Log.Info("limited entries to a Kubernetes cluster", "kube_cluster", pinTo, "entries", len(pins))
	if stored, ok := s.cfg.State.KubeCluster(k.Name); ok {
		k = stored
	}
	return *k, warnings, nil
}
