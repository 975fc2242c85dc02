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

const clusterPlaceholder = "{k8s:cluster}"

// deleteKubeCluster names the intentions that refer to a Kubernetes cluster that is deleted. The warnings never stop a
// strict change, because nothing may delay the end of a cluster's trust.
func (p *plan) deleteKubeCluster(old *identity.KubeCluster) {
	own, others := p.idTemplates(old)
	refers := func(pattern identity.Pattern) bool {
		fits := func(template string) bool { return fitsTemplate(pattern, template) }
		return slices.ContainsFunc(own, fits) && !others.fit(pattern)
	}

	var ofOtherClusters, unclear, rest []string
	for r := range pages.All(p.cfg.State.Intentions) {
		if r.Expired(p.now) || p.view.RuleChanged(r) {
			continue
		}

		resource, isResource := strings.CutPrefix(r.ManagedBy, "intention/")
		cluster, name, _ := strings.Cut(resource, "/")
		isReferring := refers(r.From) || refers(r.To)
		switch {
		case isResource && cluster == old.Name:
			rest = append(rest, fmt.Sprintf("%s (%s, from its resource %s)", r.ID, r.Action, name))
		case isResource && isReferring:
			ofOtherClusters = append(ofOtherClusters, fmt.Sprintf("%s in %s (%s)", name, cluster, r.Action))
		case isReferring:
			rest = append(rest, fmt.Sprintf("%s (%s)", r.ID, r.Action))
		case isResource && old.DefaultID != "" && fitsTemplate(r.From, p.defaultTemplate(old)):
			// Others have such IDs too, and a stored rule does not say which cluster its resource names.
			unclear = append(unclear, fmt.Sprintf("%s in %s (%s)", name, cluster, r.Action))
		}
	}

	const rejected = "A resource that names an unregistered cluster is rejected, and a rejected deny holds back new " +
		"allows for its destination"
	p.warnOfLeft("these Intention resources refer to Kubernetes cluster %s: %s. Change or delete them. "+rejected,
		old.Name, ofOtherClusters)
	p.warnOfLeft("Kubernetes cluster %s shares IDs with other workloads, so these Intention resources may name it: "+
		"%s. Change only those that have it in spec.from.cluster. "+rejected, old.Name, unclear)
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

// idTemplates returns the templates of the IDs that the pods of k get, by its default ID or by entries that select it.
// It also returns the IDs that other workloads can still get, whose intentions are still needed.
func (p *plan) idTemplates(k *identity.KubeCluster) (own []string, others remainingIDs) {
	if k.DefaultID != "" {
		own = append(own, p.defaultTemplate(k))
	}

	others = remainingIDs{patterns: map[identity.Pattern]bool{}, templates: map[string]bool{}}
	var otherClusters []string
	for _, other := range p.view.KubeClusters() {
		if other.Name == k.Name {
			continue
		}
		otherClusters = append(otherClusters, other.Name)
		if other.DefaultID != "" {
			others.add(p.defaultTemplate(&other))
		}
	}

	entries, _ := p.view.Entries("", 0)
	for _, e := range entries {
		switch cluster := identity.KubeClusterOf(e.Selectors); {
		case cluster == k.Name:
			own = append(own, inCluster(e.SPIFFEID, cluster))
		case cluster == "" && strings.Contains(e.SPIFFEID, clusterPlaceholder):
			for _, name := range otherClusters {
				others.add(inCluster(e.SPIFFEID, name))
			}
		default:
			others.add(inCluster(e.SPIFFEID, cluster))
		}
	}
	return own, others
}

// remainingIDs is a set of IDs and templates. Most entries have a plain ID, so those are indexed by the patterns that
// match them, and an intention is not compared with each of them.
type remainingIDs struct {
	patterns  map[identity.Pattern]bool
	templates map[string]bool
}

func (r remainingIDs) add(id string) {
	if strings.Contains(id, "{") {
		r.templates[id] = true
		return
	}

	r.patterns[identity.Pattern(id)] = true
	for i := range len(id) {
		if id[i] == '/' {
			r.patterns[identity.Pattern(id[:i]+"/*")] = true
		}
	}
}

// fit reports whether the pattern matches some of the IDs.
func (r remainingIDs) fit(pattern identity.Pattern) bool {
	if r.patterns[pattern] {
		return true
	}
	for template := range r.templates {
		if fitsTemplate(pattern, template) {
			return true
		}
	}
	return false
}

func (p *plan) defaultTemplate(k *identity.KubeCluster) string {
	return inCluster(p.cfg.TrustDomain.IDString()+k.DefaultID, k.Name)
}

func inCluster(template, name string) string {
	return strings.ReplaceAll(template, clusterPlaceholder, name)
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
