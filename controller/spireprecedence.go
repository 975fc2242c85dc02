package controller

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/config/importer/spire"
	"countersign.io/countersign/identity"
)

// Of a workload's entries with one hint, SPIRE serves the oldest, and members would serve all. So a resource gives
// nothing to a workload that may match a rival: an entry with its hint that takes precedence.
//
// SPIRE makes a ClusterSPIFFEID's entry when the pod starts, so ClusterStaticEntries are its rivals whatever their age.
// All other entries are rivals of both kinds. We cannot withhold them, and an import does not keep their age.

// mayBeRival rules out the entries of any cluster's ClusterSPIFFEIDs, which yield, and those that no agent serves.
func mayBeRival(e *identity.Entry) bool { return !kindSPIFFEID.manages(e) && !e.NamesProvider() }

// foreignRivals returns, by hint, the rivals that are not from our resources.
func (r *spireResources) foreignRivals(hints []string) map[string][]*identity.Entry {
	rivals := map[string][]*identity.Entry{}
	for _, hint := range hints {
		if hint != "" {
			r.hints.Store(hint, nil) // before reading the mirror, so that no later change is missed
			rivals[hint] = nil
		}
	}
	if len(rivals) == 0 {
		return rivals
	}
	for _, e := range r.entries.foreign(func(e *identity.Entry) bool { _, ok := rivals[e.Hint]; return ok }) {
		if mayBeRival(e) {
			rivals[e.Hint] = append(rivals[e.Hint], e)
		}
	}
	return rivals
}

// setStaticRivals records the ClusterStaticEntries' claims on pods, and plans the namespaces again if they changed.
func (r *spireResources) setStaticRivals(all []*staticEntry, results []spire.Translated) {
	rivals := []*identity.Entry{}
	for i, s := range all {
		for _, selectors := range results[i].Pods {
			if s.Hint != "" {
				rivals = append(rivals, &identity.Entry{Hint: s.Hint, Selectors: selectors, ManagedBy: s.owner})
			}
		}
	}
	if r.staticRivals == nil || !slices.EqualFunc(rivals, r.staticRivals, func(a, b *identity.Entry) bool {
		return a.Hint == b.Hint && a.ManagedBy == b.ManagedBy && slices.Equal(a.Selectors, b.Selectors)
	}) {
		r.staticRivals = rivals
		r.enqueue(requestSPIFFEIDs)
	}
}

// rivalsForPods returns, by hint, the rivals of the ClusterSPIFFEIDs.
func (r *spireResources) rivalsForPods(all []*spiffeID) map[string][]*identity.Entry {
	var hints []string
	for _, s := range all {
		hints = append(hints, s.Hint)
	}
	foreign, rivals := r.foreignRivals(hints), map[string][]*identity.Entry{}
	for _, e := range r.staticRivals {
		rivals[e.Hint] = append(rivals[e.Hint], e)
	}
	for hint, entries := range foreign {
		for _, e := range entries {
			if spire.ReachesPods(e.Selectors) {
				rivals[hint] = append(rivals[hint], e)
			}
		}
	}
	return rivals
}

// rivalOfStatic returns the first of the rivals that a workload of the entry may match, or nil. held is that entry as
// the members have it, or nil.
func rivalOfStatic(e, held *identity.Entry, rivals []*identity.Entry) *identity.Entry {
	for _, rival := range rivals {
		// Another cluster's controller applies this rule too. If both yielded, they would take turns without end.
		yields := kindStatic.manages(rival) && held != nil && compareAge(held, rival) < 0
		if !yields && !spire.Disjoint(e.Selectors, rival.Selectors) {
			return rival
		}
	}
	return nil
}

// errRival says why a workload gets nothing, and what to do.
func errRival(rival *identity.Entry) error {
	name := "entry " + rival.ID
	if rival.ID == "" {
		name = kindStatic.name + " " + rival.ManagedBy[strings.LastIndex(rival.ManagedBy, "/")+1:]
	} else if rival.ManagedBy != "" {
		name += " managed by " + rival.ManagedBy
	}
	return fmt.Errorf("%s has the same hint %.80q and may match the same workload, but SPIRE serves only one "+
		"identity per hint. Change one of the hints, or make the selectors exclude each other", name, rival.Hint)
}

// mayMask reports whether SPIRE takes the two resources' entries for duplicates where their IDs are equal.
func (s *spiffeID) mayMask(other *spiffeID) bool {
	return s.id != nil && slices.Equal(slices.Sorted(slices.Values(s.WorkloadSelectorTemplates)),
		slices.Sorted(slices.Values(other.WorkloadSelectorTemplates)))
}

// checkMasked fails if SPIRE uses one of the refused resources, with its settings, in place of s.
func checkMasked(s *spiffeID, id string, refused []*spiffeID, data *templateData) error {
	for _, older := range refused {
		if !older.mayMask(s) {
			continue
		}
		if other, _ := older.id.render(data); other == id {
			return fmt.Errorf("the older resource %s was rejected, but still claims the same SPIFFE ID. Correct or "+
				"delete the older resource",
				older.object.GetName())
		}
	}
	return nil
}

// traits holds what is known about a pod, or about all pods of a namespace: all values of the selectors with each name.
// Nothing is known about a name that it lacks.
type traits map[string][]string

func namespaceTraits(cluster string, ns *corev1.Namespace) traits {
	t := traits{"k8s:cluster": {cluster}, "agent:kube-cluster": {cluster}, "k8s:ns": {ns.Name}}
	t.setLabels(identity.SelectorNSLabel, identity.SelectorNSLabelKey, ns.Labels)
	return t
}

// withPod takes the traits of the pod's namespace.
func (t traits) withPod(pod *corev1.Pod) traits {
	out := traits{
		"k8s:sa": {pod.Spec.ServiceAccountName}, "k8s:pod-name": {pod.Name}, "k8s:pod-uid": {string(pod.UID)},
		"k8s:node-name": {pod.Spec.NodeName}, "agent:kube-node": {pod.Spec.NodeName},
	}
	maps.Copy(out, t)
	out.setLabels(identity.SelectorPodLabel, identity.SelectorPodLabelKey, pod.Labels)
	return out
}

func (t traits) setLabels(name, keyName string, labels map[string]string) {
	t[name], t[keyName] = nil, nil
	for key, value := range labels {
		t[name], t[keyName] = append(t[name], key+":"+value), append(t[keyName], key)
	}
}

func (t traits) has(s identity.Selector) bool { return slices.Contains(t[s.Name()], s.Value()) }

// mayMatch reports whether nothing that is known rules the entry out.
func (t traits) mayMatch(e *identity.Entry) bool {
	return !slices.ContainsFunc(e.Selectors, func(s identity.Selector) bool {
		_, known := t[s.Name()]
		return known && !t.has(s)
	})
}

// entriesByPod groups entries by the pod UID that they select, so that a pod is not compared with those of all other
// pods. Entries that select no UID are under "".
type entriesByPod map[string][]*identity.Entry

// groupByPod leaves out the entries that cannot match in the namespace.
func groupByPod(all []*identity.Entry, namespace traits) entriesByPod {
	groups := entriesByPod{}
	for _, e := range all {
		if !namespace.mayMatch(e) {
			continue
		}
		uid := ""
		for _, s := range e.Selectors {
			if s.Name() == "k8s:pod-uid" {
				uid = s.Value()
			}
		}
		groups[uid] = append(groups[uid], e)
	}
	return groups
}

// find returns an entry that may be for the pod and that f accepts, or nil.
func (g entriesByPod) find(pod *corev1.Pod, f func(*identity.Entry) bool) *identity.Entry {
	for _, uid := range []string{string(pod.UID), ""} {
		if i := slices.IndexFunc(g[uid], f); i >= 0 {
			return g[uid][i]
		}
	}
	return nil
}
