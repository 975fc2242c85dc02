package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
)

// If a ClusterSPIFFEID needs an entry for each pod, a new pod would have the default ID until the controller has seen
// it, and so escape the denies for its own ID. Where there are such denies, the namespace therefore gets a withdrawn
// entry for all pods that the resource may select. A pod under it that turns out to get no ID from any resource gets a
// second withdrawn entry, which keeps its default ID.

// newPodsName stands for a resource's name in the owner of those entries. No resource can have this name.
const newPodsName = "-new-pods"

// coverNewPods returns the withdrawn entries that a namespace needs. Those that give the default ID back come first.
func (r *spireResources) coverNewPods(ctx context.Context, plan *namespacePlan, namespace string) (
	all []*identity.Entry, _ error) {
	p := r.planner
	if p.defaultID == "" {
		return nil, nil
	}

	// These entries have the default ID, because any other could conflict with somebody's claim to that ID.
	owner, defaultID := kindSPIFFEID.owner(p.cluster, newPodsName+"/"+namespace), p.td.IDString()+p.defaultID
	withdrawn := func(selectors []identity.Selector, keep string) *identity.Entry {
		return &identity.Entry{
			SPIFFEID: defaultID, Hint: placeholderHint, KeepDefault: keep, ManagedBy: owner,
			Selectors: identity.SortSelectors(append(slices.Clone(selectors), identity.Withdrawn)),
		}
	}
	var selected [][]identity.Selector
	for _, s := range plan.selecting {
		if !plan.perPod[s] {
			continue
		}
		denied, err := r.hasDeniedIDs(ctx, s, namespace, len(r.entries.of(owner)) > 0)
		if err != nil {
			return nil, err
		}
		if denied {
			selected = append(selected, p.mayMatch(s, namespace)...)
		}
	}

	for _, pod := range plan.unserved {
		known := plan.traits.withPod(pod)
		if slices.ContainsFunc(selected, func(set []identity.Selector) bool {
			return known.mayMatch(&identity.Entry{Selectors: set})
		}) {
			all = append(all, withdrawn(p.selectorsOfPod(namespace, string(pod.UID)), identity.DefaultLast))
		}
	}
	slices.SortFunc(selected, slices.Compare)
	for _, set := range slices.CompactFunc(selected, slices.Equal) {
		all = append(all, withdrawn(set, ""))
	}
	return all, nil
}

// mayMatch returns lists of selectors that together match every pod that a resource selects, and as few others as
// entries can tell apart.
func (p *podPlanner) mayMatch(s *spiffeID, namespace string) [][]identity.Selector {
	inNamespace := []term{{name: identity.SelectorNSLabel, key: nameLabel, values: []string{namespace}}}
	labels, err := terms(identity.SelectorPodLabel, identity.SelectorPodLabelKey, s.PodSelector)
	if err == nil && p.sees {
		if sets, err := selectorSets(p.cluster, append(labels, inNamespace...)); err == nil {
			return sets
		}
	}
	sets, _ := selectorSets(p.cluster, inNamespace) // one term gives one set
	return sets
}

// hasDeniedIDs reports whether a deny names some of the IDs that a resource gives in a namespace, or gave before an
// edit that the members have not allowed. covered says that the namespace has withdrawn entries for new pods already.
func (r *spireResources) hasDeniedIDs(ctx context.Context, s *spiffeID, namespace string, covered bool) (bool, error) {
	p := r.planner
	owner := p.owner(s, namespace)
	isHeld := func(e *identity.Entry) bool { return !isPlaceholder(e) && (covered || !isLive(e)) }
	if r.allowedIDs[owner] != s.SPIFFEIDTemplate && slices.ContainsFunc(r.entries.of(owner), isHeld) {
		return true, nil
	}

	ids := p.idsOf(s, namespace)
	if ids == p.td.IDString()+strings.ReplaceAll(p.defaultID, "{k8s:ns}", namespace) {
		return false, nil
	}
	if denied, known := r.denied.Load(ids); known {
		return denied.(bool), nil
	}
	r.denied.Store(ids, true) // before asking, so that a change meanwhile clears the answer

	selectors := identity.SortSelectors(append(p.selectorsOfPod(namespace, "new"), identity.Withdrawn))
	res, err := r.cfg.Preview.CreateEntry(ctx, &adminv1.Entry{SpiffeId: ids, Selectors: api.SelectorsToWire(selectors)})
	if err = api.FromStatus(err); errors.Is(err, identity.ErrUnavailable) {
		r.denied.Delete(ids)
		return false, fmt.Errorf("checking for denies: %w", err)
	}
	denied := err != nil || slices.ContainsFunc(res.NamedWarnings, func(w *adminv1.Warning) bool {
		return w.Name == string(warning.IDChanged)
	})
	r.denied.CompareAndSwap(ids, true, denied)
	return denied, nil
}

// idsOf returns a template for the IDs of a resource in a namespace. If they depend on the pod in a way that no
// template can say, it ends with a placeholder after the part that they share.
func (p *podPlanner) idsOf(s *spiffeID, namespace string) string {
	root := p.td.IDString() + "/"
	for text := s.SPIFFEIDTemplate; text != ""; text = text[:max(strings.LastIndex(text, "{{"), 0)] {
		t, err := parseSPIRETemplate(text)
		if err != nil || t.perPod {
			continue
		}
		id, err := t.render(p.data.forNamespace(namespace))
		if err != nil || !strings.HasPrefix(id, root) {
			break
		}
		if text == s.SPIFFEIDTemplate {
			return id
		}
		return id[:strings.LastIndexByte(id, '/')+1] + "{k8s:pod-name}"
	}
	return root + "{k8s:pod-name}"
}

// retireFromPod is retire, but does not hold on to an entry whose pod is gone. The members cannot know that.
func (r *spireResources) retireFromPod(ctx context.Context, e *identity.Entry) error {
	i := slices.IndexFunc(podSelectors(e), func(s identity.Selector) bool { return s.Name() == "k8s:pod-uid" })
	if i < 0 || !kindSPIFFEID.manages(e) {
		return r.retire(ctx, e)
	}

	if err := r.remove(ctx, e.ID); !isSideEffect(err) {
		return err
	}

	var pods corev1.PodList
	namespace := e.ManagedBy[strings.LastIndexByte(e.ManagedBy, '/')+1:]
	if err := r.list(ctx, &corev1.Pod{}, &pods, client.InNamespace(namespace)); err != nil {
		return fmt.Errorf("listing the pods of namespace %s: %w", namespace, err)
	}
	uid := podSelectors(e)[i].Value()
	if !slices.ContainsFunc(pods.Items, func(pod corev1.Pod) bool { return string(pod.UID) == uid }) {
		ctx = accepting(ctx, []string{string(warning.IDChanged)})
	}
	return r.retire(ctx, e)
}
