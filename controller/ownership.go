package controller

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

const clusterPart = "{k8s:cluster}"

// naming knows which workloads can get which SPIFFE IDs.
type naming struct {
	td       spiffeid.TrustDomain
	cluster  string            // ours
	defaults map[string]string // of each registered kube cluster, with its name filled in; empty: it has none
	entries  func(identity.Pattern) []*identity.Entry
}

// grant is one way to get an ID: an entry, or a kube cluster's default.
type grant struct {
	what, template     string
	cluster, namespace string // to which it is limited, if any
}

func grantOf(e *identity.Entry) grant {
	g := grant{what: "entry " + e.ID, template: e.SPIFFEID}
	for _, s := range e.Selectors {
		if ns, ok := strings.CutPrefix(string(s), identity.SelectorNSLabel+":"+nameLabel+":"); ok {
			g.namespace = ns
		}
		switch s.Name() {
		case "k8s:ns":
			g.namespace = s.Value()
		case "k8s:cluster":
			g.cluster = s.Value()
			g.template = strings.ReplaceAll(g.template, clusterPart, g.cluster)
		}
	}
	return g
}

// twin reports whether an operator gave another kube cluster the same default IDs as ours. That makes their namespaces
// of one name the same workloads: no proxy could tell them apart.
func (n *naming) twin(cluster string) bool {
	return cluster != n.cluster && n.defaults[cluster] != "" && n.defaults[cluster] == n.defaults[n.cluster]
}

// checkOwn refuses a destination unless pods of the namespace can have it, and nobody else can. It goes by who is
// granted an ID, because the text of an ID proves nothing.
func (n *naming) checkOwn(namespace string, to identity.Pattern) error {
	base, prefix := strings.CutSuffix(string(to), "/*")
	if _, err := identity.ParseWorkloadID(n.td, base); err != nil {
		return errNotOwn(to, namespace, "it names no workload of this trust domain, or all of them")
	}
	var grants []grant
	alone := true // no kube cluster has other workloads than ours
	for _, name := range slices.Sorted(maps.Keys(n.defaults)) {
		alone = alone && (name == n.cluster || n.twin(name))
		if path := n.defaults[name]; path != "" {
			grants = append(grants, grant{"the default ID of kube cluster " + name, n.td.IDString() + path, name, ""})
		}
	}
	for _, e := range n.entries(to) {
		grants = append(grants, grantOf(e))
	}
	proven, lack := false, "no default ID, WorkloadIdentity or entry gives it to pods there"
	for _, g := range grants {
		named, ok := yields(pathOf(g.template), pathOf(base), prefix)
		switch {
		case !ok, named != "" && g.namespace != "" && named != g.namespace: // it gives no such ID
		case named != namespace && g.namespace != namespace,
			g.cluster != "" && g.cluster != n.cluster && !n.twin(g.cluster):
			return errNotOwn(to, namespace, g.what+" can give it to others")
		case prefix && named == "": // the next entry below it may be anybody's
			lack = "a prefix must reach as far as the " + nsPart + " of an ID template"
		case g.cluster == "" && !alone:
			lack = g.what + " applies to every kube cluster, for it has no selector k8s:cluster"
		default:
			proven = true
		}
	}
	if !proven {
		return errNotOwn(to, namespace, lack)
	}
	return nil
}

func errNotOwn(to identity.Pattern, namespace, why string) error {
	return fmt.Errorf(
		"%w: to: %.300s does not belong to namespace %s: %s. Name a workload of this namespace, or ask an "+
			"operator for the rule (countersign intention create)", identity.ErrInvalid, to, namespace, why)
}

// yields reports whether a template may give the ID with that path or, for a prefix, one below it. When in doubt it
// says yes. namespace is the value that {k8s:ns} must then have; empty: the path does not determine it.
func yields(template, path []string, prefix bool) (namespace string, ok bool) {
	if prefix && len(template) <= len(path) || !prefix && len(template) != len(path) {
		return "", false
	}
	for i, text := range path {
		parts, values := strings.Split(template[i], "_"), strings.Split(text, "_")
		if len(values) < len(parts) || !mayEqual(template[i], text) {
			return "", false
		}
		if len(values) > len(parts) {
			continue // some placeholder would hold a '_', so the parts cannot be paired
		}
		for j, part := range parts {
			head, tail, open := ends(part)
			rest, starts := strings.CutPrefix(values[j], head)
			value, finishes := strings.CutSuffix(rest, tail)
			if !open && part != values[j] || open && (!starts || !finishes || value == "") {
				return "", false
			}
			if part == head+nsPart+tail {
				if namespace != "" && namespace != value {
					return "", false
				}
				namespace = value
			}
		}
	}
	return namespace, true
}

// defaultIDs returns the pattern of the default IDs of a service account or, without one, of a whole namespace.
func (n *naming) defaultIDs(cluster, namespace, account string) (identity.Pattern, error) {
	template, registered := n.defaults[cluster]
	if !registered {
		return "", fmt.Errorf("no kube cluster %q is registered (countersign kube list)", cluster)
	}
	if template == "" {
		return "", fmt.Errorf("pods of kube cluster %s have no default ID: use spiffeID", cluster)
	}
	fill, what := strings.NewReplacer(nsPart, namespace), "namespace"
	if account != "" {
		fill, what = strings.NewReplacer(nsPart, namespace, saPart, account), "service account"
	}
	known := "" // the segments that these names determine
	for segment := range strings.SplitSeq(template[1:], "/") {
		if strings.Contains(fill.Replace(segment), "{") {
			known += "/*"
			break
		}
		known += "/" + segment
	}
	if !strings.Contains(known, nsPart) || account != "" && !strings.Contains(known, saPart) {
		return "", fmt.Errorf("pods of kube cluster %s have the default ID %s, so no ID or prefix stands for one %s: "+
			"use spiffeID", cluster, template, what)
	}
	return identity.ParsePattern(n.td.IDString() + fill.Replace(known))
}
