package entryset

import (
	"maps"
	"slices"

	"countersign.io/countersign/identity"
)

// factIndex indexes the entries that select on facts (labels and owners). It tells which pods they could match, and
// which facts are needed to decide.
type factIndex struct {
	possible *node               // by their other selectors
	uses     map[string]*factUse // by kube cluster
}

// factUse counts the entries that name each label and an owner.
type factUse struct {
	podLabels, nsLabels map[string]int
	owners              int
}

func newFactIndex() *factIndex {
	return &factIndex{possible: newTree(), uses: make(map[string]*factUse)}
}

func (x *factIndex) insert(e *identity.Entry) {
	if e.NamesFacts() {
		x.possible.insert(withoutFacts(e), nil)
		x.count(e, 1)
	}
}

func (x *factIndex) remove(e *identity.Entry) {
	if e.NamesFacts() {
		x.possible.remove(withoutFacts(e))
		x.count(e, -1)
	}
}

func withoutFacts(e *identity.Entry) Packed {
	return pack(0, &identity.Entry{ID: e.ID, Selectors: identity.WithoutFacts(e.Selectors)})
}

func (x *factIndex) count(e *identity.Entry, by int) {
	cluster := identity.KubeClusterOf(e.Selectors)
	u := x.uses[cluster]
	if u == nil {
		u = &factUse{podLabels: make(map[string]int), nsLabels: make(map[string]int)}
		x.uses[cluster] = u
	}
	add := func(m map[string]int, key string) {
		if m[key] += by; m[key] == 0 {
			delete(m, key)
		}
	}
	for _, s := range e.Selectors {
		switch s.Name() {
		case identity.SelectorPodLabel, identity.SelectorPodLabelKey:
			add(u.podLabels, s.LabelKey())
		case identity.SelectorNSLabel, identity.SelectorNSLabelKey:
			add(u.nsLabels, s.LabelKey())
		case identity.SelectorPodOwner:
			u.owners += by
		}
	}
	if len(u.podLabels) == 0 && len(u.nsLabels) == 0 && u.owners == 0 {
		delete(x.uses, cluster)
	}
}

// FactsMatter reports whether an entry could match a workload with these selectors, if its labels or owner were known.
func (x *Set) FactsMatter(sel []identity.Selector) bool { return x.facts.possible.any(sel) }

// IDsNeedingFacts returns the IDs of the entries for which FactsMatter is true. It stops after limit, which must be at
// least one.
func (x *Set) IDsNeedingFacts(sel []identity.Selector, limit int) (ids []string) {
	x.facts.possible.visit(sel, func(p Packed) bool {
		ids = append(ids, p.id())
		return len(ids) < limit
	})
	return ids
}

// Interests returns the facts that entries select on, by kube cluster. It omits clusters that have none.
func (x *Set) Interests() map[string]identity.Interest {
	out := make(map[string]identity.Interest, len(x.facts.uses))
	for cluster, u := range x.facts.uses {
		out[cluster] = identity.Interest{
			PodLabels: slices.Sorted(maps.Keys(u.podLabels)), NamespaceLabels: slices.Sorted(maps.Keys(u.nsLabels)),
			Owners: u.owners > 0,
		}
	}
	return out
}
