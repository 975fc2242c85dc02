package spire

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

// Of the entries with one hint that a workload matches, SPIRE serves only the oldest, and we would serve all. Selectors
// cannot say "unless", so an entry is safe to import only if no workload can match both it and an older one with its
// hint. That is certain if the two demand different values of a property of which a workload has one, such as its
// namespace. The comparison is in SPIRE's terms, because an older entry counts even if it is not imported.

// properties has the values that an entry demands, by the name of the property.
type properties map[string]string

// add takes a selector, of SPIRE's workloads or of our agents, unless a workload can have several with its name.
func (p properties) add(selector string) {
	kind, rest, _ := strings.Cut(selector, ":")
	name, value, _ := strings.Cut(rest, ":")
	switch name = kind + ":" + name; name {
	case "k8s:pod-label", "k8s:ns-label", "docker:label", "agent:label":
		// With a further colon, it is unclear where the key ends.
		if key, value, _ := strings.Cut(value, ":"); !strings.Contains(value, ":") {
			p[name+":"+key] = value
		}
	case "unix:uid", "unix:gid", "unix:user", "unix:group", "unix:path", "unix:sha256", "systemd:id", "systemd:unit",
		"k8s:cluster", "k8s:ns", "k8s:sa", "k8s:pod-name", "k8s:pod-uid", "k8s:node-name", "k8s:container-name",
		"docker:image_id", "docker:image_config_digest":
		p[name] = value
	default:
		if kind == "agent" {
			p[name] = value
		}
	}
}

// text returns those of the properties that have one of the names.
func (p properties) text(names []string) string {
	var text strings.Builder
	for _, name := range names {
		if value, ok := p[name]; ok {
			fmt.Fprintf(&text, "%q%q", name, value)
		}
	}
	return text.String()
}

// propertiesOf returns what all workloads of an entry, and their agents, have in common.
func (p *parents) propertiesOf(e *entry) properties {
	common := properties{}
	if r := p.of(e); r.lacks == "" {
		for i, s := range r.scopes {
			own := properties{}
			for _, selector := range s.selectorsFor(false) {
				own.add(string(selector))
			}
			if kind := s.agentKind(); kind != "" {
				own["agent:kind"] = kind
			}
			if s.given && len(s.selectors) == 0 && e.selects("k8s:") {
				delete(own, "agent:kind") // agents of several kinds can serve a cluster's pods
			}
			if i == 0 {
				common = own
			}
			maps.DeleteFunc(common, func(name, value string) bool { return own[name] != value })
		}
	}
	if isAgent(e.Parent.ID) {
		common["agent of SPIRE"] = e.Parent.Path()
	}
	for _, s := range e.Selectors {
		common.add(s.String())
	}
	return common
}

// podsOf returns the value of Translated.Pods. It leaves out the selectors and the parents that have no counterpart.
func (p *parents) podsOf(e *entry) (sets [][]identity.Selector) {
	if e.StoreSVID || e.selects("systemd:") {
		return nil
	}
	var own []identity.Selector
	for _, theirs := range e.Selectors {
		if s, _, err := workloadSelector(theirs); err == nil {
			own = append(own, s)
		}
	}
	r := p.of(e)
	if r.lacks != "" {
		return [][]identity.Selector{own}
	}
	for _, s := range r.scopes {
		if e.selects("k8s:") || s.cluster != "" {
			sets = append(sets, append(s.selectorsFor(true), own...))
		}
	}
	return sets
}

// ReachesPods reports whether pods can match, in SPIRE, the entry that these selectors of ours were translated from.
// There, a pod's processes also match an entry for the processes of its node.
func ReachesPods(selectors []identity.Selector) bool {
	return slices.ContainsFunc(selectors, func(s identity.Selector) bool {
		return onlyOfPods(s) || s.Name() == "agent:kube-cluster"
	})
}

func onlyOfPods(s identity.Selector) bool { return strings.HasPrefix(string(s), "k8s:") }

// Disjoint reports whether it is certain that no workload matches both of these sets of our selectors.
func Disjoint(a, b []identity.Selector) bool {
	if slices.ContainsFunc(a, onlyOfPods) && !ReachesPods(b) || slices.ContainsFunc(b, onlyOfPods) && !ReachesPods(a) {
		return true
	}
	first, second := properties{}, properties{}
	for _, s := range a {
		first.add(string(s))
	}
	for _, s := range b {
		second.add(string(s))
	}
	for name, value := range first {
		if other, ok := second[name]; ok && other != value {
			return true
		}
	}
	return false
}

// grant describes what a workload gets from the entry.
func (e *entry) grant() string {
	return fmt.Sprint(e.SPIFFEID, e.DNSNames, e.FederatesWith, e.X509TTL, e.JWTTTL, e.Admin, e.Downstream,
		e.Attributes.JTI)
}

// rivalsByHint returns, for each entry that SPIRE may withhold from some workload, the older entry that it serves
// instead. The entries are sorted by ID, which is how SPIRE breaks a tie.
func (p *parents) rivalsByHint(entries []*entry) map[*entry]*entry {
	entries = slices.DeleteFunc(slices.Clone(entries), func(e *entry) bool {
		return e.Hint == "" || e.isAlias() || e.StoreSVID
	})
	slices.SortStableFunc(entries, func(a, b *entry) int { return cmp.Compare(a.CreatedAt, b.CreatedAt) })
	byHint := map[string][]*entry{}
	for _, e := range entries {
		byHint[e.Hint] = append(byHint[e.Hint], e)
	}
	rivals := map[*entry]*entry{}
	for _, group := range byHint {
		if len(group) > 1 {
			p.findRivals(group, rivals)
		}
	}
	return rivals
}

// maxShapes keeps the work linear. An entry with yet another shape counts as overlapping all others with its hint.
const maxShapes = 32

// findRivals takes the entries with one hint, the oldest first. Comparing each pair would take quadratic time, so it
// does a hash join for each pair of shapes. An entry's shape is the names of its properties.
func (p *parents) findRivals(group []*entry, rivals map[*entry]*entry) {
	shapes := [][]string{nil}
	shapeOf, propertiesOf := make([]int, len(group)), make([]properties, len(group))
	for i, e := range group {
		own := p.propertiesOf(e)
		names := slices.Sorted(maps.Keys(own))
		shape := slices.IndexFunc(shapes, func(o []string) bool { return slices.Equal(o, names) })
		if shape < 0 && len(shapes) < maxShapes {
			shape, shapes = len(shapes), append(shapes, names)
		}
		if shape >= 0 {
			shapeOf[i], propertiesOf[i] = shape, own
		}
	}

	type key struct {
		older, newer int    // shapes
		shared       string // the properties that both shapes have
	}
	// An older entry with the same grant is no rival, so two with different grants are enough to find one.
	seen := map[key][]*entry{}
	for i, e := range group {
		grant := e.grant()
		differs := func(o *entry) bool { return o.grant() != grant }
		for other, names := range shapes {
			older := seen[key{other, shapeOf[i], propertiesOf[i].text(names)}]
			if at := slices.IndexFunc(older, differs); at >= 0 {
				rivals[e] = older[at]
			}
		}
		for other, names := range shapes {
			k := key{shapeOf[i], other, propertiesOf[i].text(names)}
			if before := seen[k]; len(before) == 0 || len(before) == 1 && differs(before[0]) {
				seen[k] = append(before, e)
			}
		}
	}
}
