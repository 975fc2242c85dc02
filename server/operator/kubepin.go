package operator

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/internal/effects"
	"countersign.io/countersign/server/internal/write"
)

// isUnmanaged selects the entries that an operator's registration pins. Managed entries stay as they are, because their
// owners would undo the change, so they still refuse the registration.
func isUnmanaged(e *identity.Entry) bool { return e.ManagedBy == "" }

// registerOwn registers the members' own Kubernetes cluster. Nobody could answer a refusal, and the members' pods get
// no identities until it is done, so it pins the entries that were written for an only earlier cluster by itself.
//
// That includes the entries of files, whose next apply is refused until they name a cluster. It excludes those of a
// controller, which would delete the pinned entry and be refused its own. With several earlier clusters, an entry that
// names none already serves them all, and a pin would take its ID from running pods.
func (s *Service) registerOwn(ctx context.Context, kind *write.Kind[identity.KubeCluster],
	k *identity.KubeCluster) (kept identity.KubeCluster, warnings []string, err error) {
	earlier := s.cfg.State.KubeClusters()
	if len(earlier) != 1 {
		return write.Commit(ctx, s.cfg.Writes, kind, nil, k)
	}

	pinTo := earlier[0].Name
	canBePinned := func(e *identity.Entry) bool {
		selectors := pinnedSelectors(e, pinTo)
		isTwin := func(o *identity.Entry) bool {
			return o.SPIFFEID == e.SPIFFEID && slices.Equal(o.Selectors, selectors)
		}
		return !identity.ByController(e.ManagedBy) && !slices.ContainsFunc(s.cfg.State.Match(selectors), isTwin)
	}
	const tries = 3 // a concurrent change of an entry fails the transaction
	for range tries {
		kept, warnings, err = s.registerPinning(ctx, *kind, pinTo, canBePinned, nil, k)
		if err == nil || errors.Is(err, identity.ErrUnavailable) {
			return kept, warnings, err
		}
	}

	whyNot := fmt.Sprintf("the entries without a cluster selector could not be limited to %s: %v", pinTo, err)
	kept, warnings, err = write.Commit(ctx, s.cfg.Writes, kind, nil, k)
	return kept, append(warnings, whyNot), err
}

func pinnedSelectors(e *identity.Entry, cluster string) []identity.Selector {
	return identity.SortSelectors(append(slices.Clone(e.Selectors), effects.ClusterSelector(e, cluster)))
}

// registerPinning registers a further Kubernetes cluster. The same transaction limits to the cluster pinTo the chosen
// ones of the entries that would give their IDs to the new one's pods too.
func (s *Service) registerPinning(ctx context.Context, kind write.Kind[identity.KubeCluster], pinTo string,
	chosen func(*identity.Entry) bool,
	old, k *identity.KubeCluster) (_ identity.KubeCluster, warnings []string, _ error) {
	if _, ok := s.cfg.State.KubeCluster(pinTo); !ok || pinTo == k.Name {
		return *k, nil, fmt.Errorf("%w: --pin-entries-to %.100q must name another Kubernetes cluster that is "+
			"registered. To list the clusters, run: `countersign kube list`", identity.ErrInvalid, pinTo)
	}

	var pins []*write.Change
	entries, now := s.alone().Entries(), s.cfg.Now()
	all, _ := s.cfg.State.Entries("", 0)
	for _, e := range all {
		if !effects.SharedByClusters(e, now) || !chosen(e) {
			continue
		}
		pinned := *e
		pinned.Selectors = pinnedSelectors(e, pinTo)
		pins = append(pins, entries.Change(e, &pinned))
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
