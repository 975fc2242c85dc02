package issuance

import (
	"context"
	"errors"
	"slices"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/trace"
	"countersign.io/countersign/server/calls/rpc"
)

// Facts are the properties of a pod beyond its token: its labels, its namespace's labels, and its owner. The member
// reads them from the API server. Facts that an agent asserts are refused (Prove) or ignored (package push).
//
// If an entry could match a pod by its facts and they are unavailable, the pod gets nothing, not even the identities of
// other entries or the default. With a temporarily different identity, peers would wrongly admit or reject it for no
// visible reason. The pod keeps its SVIDs until they expire, and gets the reason. If no entry could match, the member
// does not ask, so an API server outage has no effect. Pods of a kube cluster without a kubeconfig have no facts.

// withFacts adds the facts of a pod to what its token proves, if an entry could match by them. sel must be sorted; so
// is the result.
func (s *Service) withFacts(ctx context.Context, who rpc.Call, pod *kube.Claims,
	sel []identity.Selector) ([]identity.Selector, error) {
	if !s.factsMatter(sel) {
		return sel, nil
	}
	ctx, span := trace.Start(ctx, "member.facts")
	facts, err := s.cfg.Pods.Facts(ctx, pod)
	span.End(err)
	if err != nil && who.Kind != rpc.Agent {
		err = rpc.Withhold(err, "this member cannot look up the pod's labels and owners right now, and an entry may "+
			"depend on them. Contact the Countersign operators")
	}
	if err != nil {
		return nil, err
	}
	return identity.SortSelectors(append(slices.Clone(sel), facts...)), nil
}

// Matching returns the entries that issuance would use, for package push. decided is false if the pod's facts are not
// cached. The pod watch then delivers them and triggers another check.
func (s *Service) Matching(sel []identity.Selector) (entries []*identity.Entry, decided bool) {
	grants, decided := s.knownGrants(sel)
	grants, _ = s.unblocked(grants, s.cfg.Now())
	for _, g := range grants {
		entries = append(entries, g.entry)
	}
	return entries, decided
}

// ExpectedIDs is like Matching, but returns the sorted IDs, for package directory. until is when the first of their
// entries expires, or zero. A blocked ID is among them, because the workload will have no other in its place.
func (s *Service) ExpectedIDs(sel []identity.Selector) (ids []string, until time.Time, decided bool) {
	grants, decided := s.knownGrants(sel)
	ids, until = idsOf(grants)
	slices.Sort(ids)
	return slices.Compact(ids), until, decided
}

func (s *Service) knownGrants(sel []identity.Selector) (grants []grant, decided bool) {
	if s.factsMatter(sel) {
		if sel, decided = s.KnownFacts(sel); !decided {
			return nil, false
		}
	}
	grants, _, err := s.entitledIfUnblocked(sel, s.cfg.Now())
	if err != nil {
		return nil, !errors.Is(err, errUnsettled) // the changes that unsettled it trigger another check
	}
	grants, _ = s.certifiable(grants)
	return grants, true
}

// KnownFacts adds a pod's cached facts to its selectors. known is false if the cache cannot answer.
func (s *Service) KnownFacts(sel []identity.Selector) (all []identity.Selector, known bool) {
	var cluster, namespace, uid string
	for _, x := range sel {
		switch x.Name() {
		case "k8s:cluster":
			cluster = x.Value()
		case "k8s:ns":
			namespace = x.Value()
		case "k8s:pod-uid":
			uid = x.Value()
		}
	}
	if cluster == "" {
		return sel, true
	}
	facts, known := s.cfg.Pods.KnownFacts(cluster, namespace, uid)
	return identity.SortSelectors(append(slices.Clone(sel), facts...)), known
}

// Rehearse returns the IDs that a workload with exactly these selectors would get, for an operator. The error says why
// there are none, or why a matching entry gives nothing.
func (s *Service) Rehearse(sel []identity.Selector) (ids []string, err error) {
	grants, unusable, err := s.entitledIfUnblocked(sel, s.cfg.Now())
	grants, blocked := s.unblocked(grants, s.cfg.Now())
	grants, outside := s.certifiable(grants)
	ids, _ = idsOf(grants)
	return ids, errors.Join(err, blocked, unusable, outside)
}
