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

// pinner returns the change that limits a shared entry to a Kubernetes cluster, or nil to leave the entry as it is.
type pinner func(e *identity.Entry, cluster string) *write.Change

// pinUnmanaged is the pinner of an operator's registration. Managed entries stay as they are, because their owners
// would undo the change, so they still refuse the registration.
func (s *Service) pinUnmanaged(e *identity.Entry, cluster string) *write.Change {
	if e.ManagedBy != "" {
		return nil
	}
	return s.alone().Entries().Change(e, withSelector(e, effects.ClusterSelector(e, cluster)))
}

// pinUnattended is the pinner of the members' own registration. One change that fails would leave all entries shared,
// so it returns only changes that can succeed.
//
// It also pins the entries of files, whose next apply is refused until they name a cluster. It leaves those of a
// controller, which would delete the pinned entry and be refused its own.
func (s *Service) pinUnattended(e *identity.Entry, cluster string) *write.Change {
	if identity.ByController(e.ManagedBy) {
		return nil
	}

	// The pinned form exists already if somebody has added the selector to a file, and applied that without --prune.
	// That entry may have other names or a later rank, so this one stays if a further selector can tell them apart.
	entries := s.alone().Entries()
	pinned := withSelector(e, effects.ClusterSelector(e, cluster))
	if s.hasTwin(pinned) {
		pinned = withSelector(pinned, identity.Selector("agent:kube-cluster:"+cluster))
	}
	if s.hasTwin(pinned) {
		return entries.Change(e, nil)
	}

	if s.checkEntry(e, pinned) != nil {
		return nil
	}
	return entries.Change(e, pinned)
}

// hasTwin reports whether a stored entry has the SPIFFE ID and the selectors of e.
func (s *Service) hasTwin(e *identity.Entry) bool {
	return slices.ContainsFunc(s.cfg.State.Match(e.Selectors), func(o *identity.Entry) bool {
		return o.SPIFFEID == e.SPIFFEID && slices.Equal(o.Selectors, e.Selectors)
	})
}

func withSelector(e *identity.Entry, s identity.Selector) *identity.Entry {
	next := *e
	next.Selectors = identity.SortSelectors(append(slices.Clone(e.Selectors), s))
	return &next
}

// registerOwn registers the members' own Kubernetes cluster. Nobody could answer a refusal, and the members' pods get
// no identities until it is done, so it pins the entries that were written for an only earlier cluster by itself.
//
// With several earlier clusters, an entry that names none already serves them all. A pin would take its ID from running
// pods, and a copy for each cluster would rank last, and so could change the ID that they present.
func (s *Service) registerOwn(ctx context.Context, kind *write.Kind[identity.KubeCluster],
	k *identity.KubeCluster) (kept identity.KubeCluster, warnings []string, err error) {
	earlier := s.cfg.State.KubeClusters()
	if len(earlier) != 1 {
		return write.Commit(ctx, s.cfg.Writes, kind, nil, k)
	}

	pinTo := earlier[0].Name
	const tries = 3 // a concurrent change of an entry fails the transaction
	for range tries {
		kept, warnings, err = s.registerPinning(ctx, *kind, pinTo, s.pinUnattended, nil, k)
		if err == nil || errors.Is(err, identity.ErrUnavailable) {
			return kept, warnings, err
		}
	}

	whyNot := fmt.Sprintf("the entries without a cluster selector could not be limited to %s: %v", pinTo, err)
	kept, warnings, err = write.Commit(ctx, s.cfg.Writes, kind, nil, k)
	return kept, append(warnings, whyNot), err
}

// registerPinning registers a further Kubernetes cluster. The same transaction limits to the cluster pinTo the entries
// that would give their IDs to the new one's pods too.
func (s *Service) registerPinning(ctx context.Context, kind write.Kind[identity.KubeCluster], pinTo string,
	pin pinner, old, k *identity.KubeCluster) (_ identity.KubeCluster, warnings []string, _ error) {
	if _, ok := s.cfg.State.KubeCluster(pinTo); !ok || pinTo == k.Name {
		return *k, nil, fmt.Errorf("%w: --pin-entries-to %.100q must name another Kubernetes cluster that is "+
			"registered. To list the clusters, run: `countersign kube list`", identity.ErrInvalid, pinTo)
	}

	var pins []*write.Change
	now := s.cfg.Now()
	all, _ := s.cfg.State.Entries("", 0)
	for _, e := range all {
		if !effects.SharedByClusters(e, now) {
			continue
		}
		if change := pin(e, pinTo); change != nil {
			pins = append(pins, change)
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
