package controller

import (
	"cmp"
	"fmt"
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

// pinnedTemplate returns an entry's ID with each placeholder filled in whose value its selectors fix, except one. Such
// an entry claims no other team's IDs.
func pinnedTemplate(e *identity.Entry, except string) string {
	id := e.SPIFFEID
	if !strings.Contains(id, "{") {
		return id
	}
	t, _ := identity.ParseTemplate(id) // a member has stored it
	for _, name := range t.Names() {
		part := "{" + name + "}"
		one, _ := identity.ParseTemplate(part)
		if value, err := one.Expand(e.Selectors); err == nil && part != except {
			id = strings.ReplaceAll(id, part, value)
		}
	}
	return id
}

func grantOf(e *identity.Entry) grant {
	g := grant{what: "entry " + e.ID, template: pinnedTemplate(e, nsPart)}
	for _, s := range e.Selectors {
		if ns, ok := strings.CutPrefix(string(s), identity.SelectorNSLabel+":"+nameLabel+":"); ok {
			g.namespace = ns
		}
		switch s.Name() {
		case "k8s:ns":
			g.namespace = s.Value()
		case "k8s:cluster":
			g.cluster = s.Value()
		}
	}
	return g
}

// twin reports whether an operator gave another kube cluster the same default IDs as ours. That makes their namespaces
// of one name the same workloads: no proxy could tell them apart.
func (n *naming) twin(cluster string) bool {
	return cluster != n.cluster && n.defaults[cluster] != "" && n.defaults[cluster] == n.defaults[n.cluster]
}

// reach says to whom a grant gives the IDs of a namespace's destination.
type reach int

const (
	toNobody    reach = iota
	toOwn             // pods of the namespace only
	toUnfenced        // the same, but the destination is a prefix under which the next entry may be anybody's
	toNamesakes       // pods of namespaces of that name, in every kube cluster
	toNeighbour       // pods of another namespace only
	toAnybody
	reaches
)

func (n *naming) reachOf(g grant, namespace string, to identity.Pattern) reach {
	base, prefix := strings.CutSuffix(string(to), "/*")
	named, ok := yields(pathOf(g.template), pathOf(base), prefix)
	switch holder := cmp.Or(named, g.namespace); {
	case !ok, g.namespace != "" && holder != g.namespace:
		return toNobody
	case holder != "" && holder != namespace:
		return toNeighbour
	case holder == "", g.cluster != "" && g.cluster != n.cluster && !n.twin(g.cluster):
		return toAnybody
	case prefix && named == "":
		return toUnfenced
	case g.cluster == "":
		for name := range n.defaults {
			if name != n.cluster && !n.twin(name) {
				return toNamesakes
			}
		}
	}
	return toOwn
}

// verdict says whose a destination is.
type verdict struct {
	err error // nil: it is the namespace's own
	// shared: others have some of its IDs, but only such as the namespace's pods can have too. No proxy can tell them
	// apart, so the rules that were made before stay.
	shared bool
	// lost: it is given to other namespaces only, so even a deny must go.
	lost bool

	names *naming
	first [reaches]string // the name of one grant of each reach
}

// permitsAllows reports whether the namespace may have allows for the destination, because that is its own or shared.
func (v *verdict) permitsAllows() bool { return v.err == nil || v.shared }

// judge refuses a destination unless pods of the namespace can have it, and nobody else can. It goes by who is granted
// an ID, because the text of an ID proves nothing.
func (n *naming) judge(namespace string, to identity.Pattern) *verdict {
	v := &verdict{names: n}
	base := strings.TrimSuffix(string(to), "/*")
	if _, err := identity.ParseWorkloadID(n.td, base); err != nil {
		v.err = errNotOwn(to, namespace, "it is outside this trust domain's workloads, or covers all of them")
		return v
	}
	var given [reaches][]string // templates
	add := func(g grant) {
		r := n.reachOf(g, namespace, to)
		given[r], v.first[r] = append(given[r], g.template), min(cmp.Or(v.first[r], g.what), g.what)
	}
	for name, path := range n.defaults {
		if path != "" {
			add(grant{"the default ID of Kubernetes cluster " + name, n.td.IDString() + path, name, ""})
		}
	}
	for _, e := range n.entries(to) {
		add(grantOf(e))
	}
	why := "no default ID, WorkloadIdentity or entry gives it to pods in that namespace"
	switch other := cmp.Or(v.first[toNeighbour], v.first[toAnybody]); {
	case other != "":
		why = other + " can give it to other workloads"
	case v.first[toOwn] != "":
		return v
	case v.first[toNamesakes] != "":
		why = v.first[toNamesakes] + " has no k8s:cluster selector, and so applies to every Kubernetes cluster"
	case v.first[toUnfenced] != "":
		why = "the prefix does not include the " + nsPart + " segment of an ID template"
	}
	own := slices.Concat(given[toOwn], given[toNamesakes])
	v.err = errNotOwn(to, namespace, why)
	v.shared = len(own) > 0 && covers(own, slices.Concat(given[toNeighbour], given[toAnybody]), len(pathOf(base)))
	v.lost = len(given[toNeighbour]) > 0 && len(own)+len(given[toUnfenced])+len(given[toAnybody]) == 0
	return v
}

// covers reports whether the own templates give every ID that the others give, apart from the first segments. When in
// doubt it says no.
func covers(own, others []string, skip int) bool {
	tail := func(template string) string { return strings.Join(pathOf(template)[skip:], "/") }
	tails := map[string]bool{}
	for _, template := range own {
		tails[tail(template)] = true
	}
	return !slices.ContainsFunc(others, func(template string) bool {
		t := tail(template)
		return !tails[t] && !tails[t[:strings.LastIndexByte(t, '/')+1]+saPart] // a team names its accounts freely
	})
}

// outlasts reports whether the verdict holds with and without the grant.
func (v *verdict) outlasts(g grant, namespace string, to identity.Pattern) bool {
	r := v.names.reachOf(g, namespace, to)
	return r == toNobody || (v.err == nil || v.lost) && v.first[r] != "" && v.first[r] != g.what
}

func errNotOwn(to identity.Pattern, namespace, why string) error {
	return fmt.Errorf(
		"%w: spec.to: %.300s does not belong to namespace %s, because %s. Choose a workload in this namespace, or "+
			"ask an admin to use \"countersign intention create\"", identity.ErrInvalid, to, namespace, why)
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
		return "", fmt.Errorf("the Kubernetes cluster %q is not registered. To list the clusters, run: `countersign "+
			"kube list`", cluster)
	}
	if template == "" {
		return "", fmt.Errorf("pods of Kubernetes cluster %s have no default ID (an automatic SPIFFE ID, set with "+
			"--default-id), so an Intention cannot select them by namespace or service account. Select them with "+
			"spiffeID", cluster)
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
		return "", fmt.Errorf("cannot select pods by %s in Kubernetes cluster %s, because its --default-id is %s. "+
			"Use spiffeID in the Intention instead", what, cluster, template)
	}
	return identity.ParsePattern(n.td.IDString() + fill.Replace(known))
}
