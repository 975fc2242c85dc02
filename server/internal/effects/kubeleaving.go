package effects

import (
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/checks/warning"
	"countersign.io/countersign/internal/state/pages"
)

// maxLeftSentences is how many sentences name the intentions of one kind that a deleted cluster leaves behind.
const maxLeftSentences = 5

// deleteKubeCluster names the intentions that refer to a Kubernetes cluster that is deleted. The warnings never stop a
// strict change, because nothing may delay the end of a cluster's trust.
func (p *plan) deleteKubeCluster(old *identity.KubeCluster) {
	own, others := p.idTemplates(old)
	refers := func(pattern identity.Pattern) bool {
		fits := func(template string) bool { return fitsTemplate(pattern, template) }
		return slices.ContainsFunc(own, fits) && !slices.ContainsFunc(others, fits)
	}

	var ofOtherClusters, rest []string
	for r := range pages.All(p.cfg.State.Intentions) {
		resource, isResource := strings.CutPrefix(r.ManagedBy, "intention/")
		cluster, name, _ := strings.Cut(resource, "/")
		isOwn := isResource && cluster == old.Name
		switch {
		case r.Expired(p.now) || p.view.RuleChanged(r):
		case !isOwn && !refers(r.From) && !refers(r.To):
		case isResource && !isOwn:
			ofOtherClusters = append(ofOtherClusters, fmt.Sprintf("%s in %s (%s)", name, cluster, r.Action))
		case isOwn:
			rest = append(rest, fmt.Sprintf("%s (%s, from its resource %s)", r.ID, r.Action, name))
		default:
			rest = append(rest, fmt.Sprintf("%s (%s)", r.ID, r.Action))
		}
	}

	p.warnOfLeft("these Intention resources refer to Kubernetes cluster %s: %s. Change or delete them. A resource "+
		"that names an unregistered cluster is rejected, and a rejected deny holds back new allows for its "+
		"destination", old.Name, ofOtherClusters)
	p.warnOfLeft("these intentions refer to Kubernetes cluster %s, and stay: %s. They apply to any cluster that gets "+
		"the same IDs later, so delete those that you no longer need", old.Name, rest)
}

func (p *plan) warnOfLeft(format, cluster string, names []string) {
	slices.Sort(names)
	for n := 1; len(names) > 0; n++ {
		part := names
		if n < maxLeftSentences { // the last sentence counts the rest
			part = names[:min(len(names), maxNamed)]
		}
		names = names[len(part):]
		p.add(Warning{
			Kind: Caution, Name: warning.NameInUse, Inherited: true, Text: sentence(format, cluster, Some(part)),
		})
	}
}

// idTemplates returns the templates of the IDs that only the pods of k get, by its default ID or by entries that select
// it. It also returns the default IDs of the other clusters. A cluster with the same default ID as k is left out,
// because a resource may have named either of the two.
func (p *plan) idTemplates(k *identity.KubeCluster) (own, others []string) {
	inCluster := func(template, name string) string { return strings.ReplaceAll(template, "{k8s:cluster}", name) }
	root := p.cfg.TrustDomain.IDString()
	if k.DefaultID != "" {
		own = append(own, inCluster(root+k.DefaultID, k.Name))
	}

	for _, other := range p.view.KubeClusters() {
		template := inCluster(root+other.DefaultID, other.Name)
		if other.DefaultID != "" && !slices.Contains(own, template) {
			others = append(others, template)
		}
	}

	entries, _ := p.view.Entries("", 0)
	for _, e := range entries {
		if identity.KubeClusterOf(e.Selectors) == k.Name {
			own = append(own, inCluster(e.SPIFFEID, k.Name))
		}
	}
	return own, others
}

// fitsTemplate reports whether a pattern matches some of a template's IDs. It takes a segment with a placeholder for
// any segment. A whole trust domain fits nothing, because it refers to no cluster in particular.
func fitsTemplate(pattern identity.Pattern, template string) bool {
	base, isPrefix := strings.CutSuffix(strings.TrimPrefix(string(pattern), "spiffe://"), "/*")
	have, want := strings.Split(base, "/"), strings.Split(strings.TrimPrefix(template, "spiffe://"), "/")
	if len(have) == 1 || len(have) > len(want) || isPrefix != (len(have) < len(want)) {
		return false
	}

	return slices.EqualFunc(have, want[:len(have)], func(segment, part string) bool {
		return segment == part || strings.Contains(part, "{")
	})
}
