package controller

import (
	"crypto/sha256"
	"slices"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"

	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// pods groups a kube cluster's pods by namespace and by the labels that resources name, so no selector can split a
// group. A pod costs about 40 bytes (20 MB for 500,000), and a group a few hundred.
type pods struct {
	keys   map[string]struct{} // of the labels that are kept
	group  map[podKey]*podGroup
	groups map[string]*podGroup
	by     map[string]map[*podGroup]struct{} // "key" and "key=value" of a label, "/namespace"
}

// podKey is made of a pod's UID.
type podKey [16]byte

type podGroup struct {
	id, namespace string
	labels        labels.Set
	n             int64
}

func newPods(keys map[string]struct{}) *pods {
	return &pods{
		keys: keys, group: map[podKey]*podGroup{}, groups: map[string]*podGroup{},
		by: map[string]map[*podGroup]struct{}{},
	}
}

func (p *pods) keeps(key string) bool {
	_, ok := p.keys[key]
	return ok
}

func keyOf(m *metav1.PartialObjectMetadata) podKey {
	sum := sha256.Sum256([]byte(m.UID))
	return podKey(sum[:16])
}

func (p *pods) put(m *metav1.PartialObjectMetadata) {
	var kept []string
	for k := range m.Labels {
		if p.keeps(k) {
			kept = append(kept, k)
		}
	}
	slices.Sort(kept)
	id := strings.Builder{}
	id.WriteString(m.Namespace)
	for _, k := range kept {
		id.WriteString("\n" + k + "=" + m.Labels[k])
	}
	g := p.groups[id.String()]
	if g == nil {
		g = &podGroup{id: id.String(), namespace: strings.Clone(m.Namespace), labels: labels.Set{}}
		for _, k := range kept {
			g.labels[strings.Clone(k)] = strings.Clone(m.Labels[k])
		}
		p.groups[g.id] = g
		for _, term := range g.terms() {
			if p.by[term] == nil {
				p.by[term] = map[*podGroup]struct{}{}
			}
			p.by[term][g] = struct{}{}
		}
	}
	g.n++
	p.group[keyOf(m)] = g
}

func (p *pods) drop(m *metav1.PartialObjectMetadata) {
	key := keyOf(m)
	g := p.group[key]
	if g == nil {
		return
	}
	delete(p.group, key)
	if g.n--; g.n > 0 {
		return
	}
	delete(p.groups, g.id)
	for _, term := range g.terms() {
		if delete(p.by[term], g); len(p.by[term]) == 0 {
			delete(p.by, term)
		}
	}
}

func (g *podGroup) terms() []string {
	out := []string{"/" + g.namespace}
	for k, v := range g.labels {
		out = append(out, k, k+"="+v)
	}
	return out
}

// selection is what a resource's selectors choose.
type selection struct {
	terms  []term // of the pods' labels
	pods   labels.Selector
	spaces labels.Selector // nil: all namespaces
	pinned string          // the only namespace; empty: there may be several
}

// selectionOf returns nil for selectors that are refused.
func selectionOf(w *v1alpha1.WorkloadIdentity) *selection {
	ofPods, err := terms(identity.SelectorPodLabel, identity.SelectorPodLabelKey, w.Spec.PodSelector)
	if err != nil {
		return nil
	}
	ofSpaces, err := terms(identity.SelectorNSLabel, identity.SelectorNSLabelKey, w.Spec.NamespaceSelector)
	if err != nil {
		return nil
	}
	out := &selection{terms: ofPods, pinned: pinnedTo(ofSpaces)}
	if out.pods, err = selectorOf(w.Spec.PodSelector); err != nil {
		return nil
	}
	if w.Spec.NamespaceSelector != nil {
		if out.spaces, err = selectorOf(w.Spec.NamespaceSelector); err != nil {
			return nil
		}
	}
	return out
}

func selectorOf(s *metav1.LabelSelector) (labels.Selector, error) {
	if s == nil {
		return labels.Everything(), nil
	}
	return metav1.LabelSelectorAsSelector(s)
}

// count counts the matching pods. It scans only the groups of the most selective term.
func (p *pods) count(s *selection, namespaces map[string]labels.Set) (n int64) {
	var best []string
	size := -1
	choose := func(terms []string) {
		sum := 0
		for _, t := range terms {
			sum += len(p.by[t])
		}
		if size < 0 || sum < size {
			best, size = terms, sum
		}
	}
	if s.pinned != "" {
		choose([]string{"/" + s.pinned})
	}
	for _, t := range s.terms {
		some := []string{t.key}
		if t.values != nil {
			some = nil
			for _, v := range t.values {
				some = append(some, t.key+"="+v)
			}
		}
		choose(some)
	}
	if size < 0 { // by the namespaces' labels alone
		for name, set := range namespaces {
			if s.spaces == nil || s.spaces.Matches(set) {
				best = append(best, "/"+name)
			}
		}
	}
	for _, t := range best {
		for g := range p.by[t] {
			if s.pods.Matches(g.labels) && (s.spaces == nil || s.spaces.Matches(namespaces[g.namespace])) {
				n += g.n
			}
		}
	}
	return n
}
