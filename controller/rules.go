package controller

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
)

// These rules add to the schema: a WorkloadIdentity must not claim the ID of a pod in another namespace or with another
// service account.

const (
	nsPart = "{k8s:ns}"
	saPart = "{k8s:sa}"
	// nameLabel is on every namespace, with its name; nobody can change it.
	nameLabel = "kubernetes.io/metadata.name"
	// maxEntries bounds the entries of one resource, which has one for each combination of label values.
	maxEntries = 16
)

// pathOf are the segments of an ID template's path.
func pathOf(template string) []string {
	rest, _ := strings.CutPrefix(template, "spiffe://")
	_, path, ok := strings.Cut(rest, "/")
	if !ok {
		return nil
	}
	return strings.Split(path, "/")
}

// inCluster returns what a template means for the pods of one cluster.
func inCluster(template, cluster string) string {
	return strings.ReplaceAll(template, clusterPart, cluster)
}

// mayEqual reports whether two segments could expand to the same text. If either has a placeholder it assumes so,
// unless their literal prefixes or suffixes differ.
func mayEqual(a, b string) bool {
	ha, ta, pa := ends(a)
	hb, tb, pb := ends(b)
	if !pa && !pb {
		return a == b
	}
	return (strings.HasPrefix(ha, hb) || strings.HasPrefix(hb, ha)) &&
		(strings.HasSuffix(ta, tb) || strings.HasSuffix(tb, ta))
}

// ends returns the text before a segment's first placeholder and after its last.
func ends(s string) (head, tail string, placeholder bool) {
	i, j := strings.IndexByte(s, '{'), strings.LastIndexByte(s, '}')
	if i < 0 || j < i {
		return s, s, false
	}
	return s[:i], s[j+1:], true
}

// overlap reports whether two ID templates could come to the same ID.
func overlap(a, b string) bool {
	return slices.EqualFunc(pathOf(a), pathOf(b), mayEqual)
}

// below reports whether a template could yield an ID that has an ID of the shape as its prefix.
func below(template, shape []string) bool {
	return len(template) >= len(shape) && slices.EqualFunc(template[:len(shape)], shape, mayEqual)
}

// ownOnly reports whether the template includes both namespace and service account, so that no pod can get another's ID
// from it.
func ownOnly(template []string) bool {
	return slices.Contains(template, nsPart) && slices.Contains(template, saPart)
}

// checkShape refuses a template that could yield the default ID of other pods. own holds the default ID templates of
// this kube cluster, and others those of other clusters.
func checkShape(template, cluster, pinned string, own, others []string) error {
	path := pathOf(inCluster(template, cluster))
	for _, shape := range others {
		if below(path, pathOf("spiffe://x"+shape)) && !slices.Contains(own, shape) {
			return fmt.Errorf("%w: the SPIFFE ID could collide with the default ID of pods in another Kubernetes "+
				"cluster. Those pods automatically get IDs of the form %s. Use a different path prefix",
				identity.ErrInvalid, shape)
		}
	}
	for _, shape := range own {
		s := pathOf("spiffe://x" + shape)
		if !below(path, s) {
			continue
		}
		for i := range s {
			if path[i] != inCluster(s[i], cluster) && (s[i] != nsPart || pinned == "" || path[i] != pinned) {
				return fmt.Errorf("%w: the SPIFFE ID could collide with another service account's default ID (%s). "+
					"Change %q to %q in the ID, or use a different path prefix",
					identity.ErrInvalid, shape, path[i], s[i])
			}
		}
	}
	if pinned == "" && !slices.Contains(path, nsPart) {
		return fmt.Errorf("%w: pods of several namespaces could get the same SPIFFE ID. Add the path segment %s, or "+
			"select one namespace by the label %s", identity.ErrInvalid, nsPart, nameLabel)
	}
	return nil
}

// shortName is a DNS name as a pod's search path resolves it: db.prod is the service db in namespace prod, and
// db-0.db.prod one of its pods. That holds only if the service exists or, for a name like *.prod, if the namespace
// exists.
type shortName struct{ namespace, service string }

// checkDNS refuses the DNS name of a service in another namespace. The caller must also check that the returned service
// does not exist. If it does not, db.prod is an ordinary external name like example.org.
func checkDNS(name, pinned string) (unless shortName, err error) {
	ns := cmp.Or(pinned, nsPart)
	labels := strings.Split(strings.ReplaceAll(name, nsPart, ns), ".")
	ours := func(l string) bool { return l == ns }
	last := labels[len(labels)-1]
	// Users choose the names of namespaces and service accounts, and an account's name may contain dots.
	foreign := strings.Contains(last, "{") && (!ours(last) || len(labels) == 1 && pinned == "")
	for i := 1; i < len(labels); i++ {
		foreign = foreign || labels[i] == "svc" && !ours(labels[i-1])
	}
	if foreign {
		return shortName{}, errForeignName(name)
	}
	if pinned == "" && !slices.ContainsFunc(labels, ours) {
		return shortName{}, fmt.Errorf("%w: pods of several namespaces could get the DNS name %q. Add %s as a part "+
			"of the name, or select one namespace by the label %s", identity.ErrInvalid, name, nsPart, nameLabel)
	}
	if n := len(labels); !ours(last) && (n == 2 || n == 3 && last != "svc") {
		unless = shortName{last, labels[n-2]}
		if strings.ContainsAny(unless.service, "{*") { // any
			unless.service = ""
		}
	}
	return unless, nil
}

// writtenForeign reports whether a DNS name is foreign to the pods by its text alone. Resources with such a name never
// had an identity.
func writtenForeign(name, pinned string) bool {
	labels := strings.Split(name, ".")
	ours := func(l string) bool { return l == nsPart || pinned != "" && l == pinned }
	i := slices.Index(labels, "svc")
	return i > 0 && !ours(labels[i-1]) || pinned == "" && !slices.ContainsFunc(labels, ours)
}

func errForeignName(name string) error {
	return fmt.Errorf("%w: DNS name %q could belong to a Service in another namespace. For a Service in the pod's "+
		"own namespace, write SERVICE.%s.svc", identity.ErrInvalid, name, nsPart)
}

// term is one label that must be there, with one of the values, or with any.
type term struct {
	name, keyName string // the selectors' names
	key           string
	values        []string // nil: any
}

// terms converts a label selector into terms that entries can express. Absence cannot be proved, so there is no term
// for it.
func terms(label, key string, s *metav1.LabelSelector) ([]term, error) {
	if s == nil {
		return nil, nil
	}
	var out []term
	for k, v := range s.MatchLabels {
		out = append(out, term{label, key, k, []string{v}})
	}
	for _, e := range s.MatchExpressions {
		switch e.Operator {
		case metav1.LabelSelectorOpIn:
			values := slices.Clone(e.Values)
			slices.Sort(values)
			out = append(out, term{label, key, e.Key, slices.Compact(values)})
		case metav1.LabelSelectorOpExists:
			out = append(out, term{label, key, e.Key, nil})
		default:
			return nil, fmt.Errorf(
				"%w: operator %s is not supported for label %q, because entries cannot match on a missing label. Use "+
					"In or Exists",
				identity.ErrInvalid, e.Operator, e.Key)
		}
	}
	slices.SortFunc(out, func(a, b term) int { return strings.Compare(a.key, b.key) })
	return out, nil
}

// pinnedTo is the one namespace that the terms allow; empty: they allow several.
func pinnedTo(all []term) string {
	for _, t := range all {
		if t.name == identity.SelectorNSLabel && t.key == nameLabel && len(t.values) == 1 {
			return t.values[0]
		}
	}
	return ""
}

// selectorSets are the entries' selectors: one set for each way to choose the values.
func selectorSets(cluster string, all []term) ([][]identity.Selector, error) {
	if len(all) == 0 {
		return nil, fmt.Errorf("%w: the resource has no selector, so it would match every pod of the cluster. Set "+
			"podSelector, namespaceSelector, or both", identity.ErrInvalid)
	}
	sets := [][]identity.Selector{{identity.Selector("k8s:cluster:" + cluster)}}
	for _, t := range all {
		var choices []identity.Selector
		switch {
		case t.values == nil:
			choices = append(choices, identity.Selector(t.keyName+":"+t.key))
		// the token proves the namespace, so no lookup is needed
		case t.name == identity.SelectorNSLabel && t.key == nameLabel:
			for _, v := range t.values {
				choices = append(choices, identity.Selector("k8s:ns:"+v))
			}
		default:
			for _, v := range t.values {
				choices = append(choices, identity.Selector(t.name+":"+t.key+":"+v))
			}
		}
		if len(sets)*len(choices) > maxEntries {
			return nil, fmt.Errorf("%w: the selectors would need more than %d registration entries, one for each "+
				"combination of label values. Use fewer values, or several resources", identity.ErrInvalid, maxEntries)
		}
		var next [][]identity.Selector
		for _, s := range sets {
			for _, c := range choices {
				next = append(next, append(slices.Clone(s), c))
			}
		}
		sets = next
	}
	for _, s := range sets {
		if _, err := identity.ParseSelectors(api.SelectorsToWire(s)); err != nil {
			return nil, err
		}
		identity.SortSelectors(s)
	}
	return sets, nil
}
