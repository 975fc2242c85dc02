package effects

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/idindex"
	"countersign.io/countersign/store/pages"
)

// maxLeftSentences is how many sentences name the intentions of one kind that a deleted cluster leaves behind.
const maxLeftSentences = 5

// leftSearchTime is how long one call searches for those intentions. Their warnings cannot refuse the deletion, so they
// must not hold it up either, however many records there are.
const leftSearchTime = time.Second

const clusterPlaceholder = "{k8s:cluster}"

// deleteKubeCluster names the intentions that refer to a Kubernetes cluster that is deleted. The warnings never stop a
// strict change, because nothing may delay the end of a cluster's trust.
func (p *plan) deleteKubeCluster(old *identity.KubeCluster) {
	ctx, done := p.limitLeftSearch()
	defer done()

	own, others, complete := p.idTemplates(ctx, old)
	if !complete { // an entry that was not read may still need any intention
		p.warnOfIncompleteSearch(old)
		return
	}
	refers := func(pattern identity.Pattern) bool { return own.fit(pattern) && !others.fit(pattern) }

	var ofOtherClusters, unclear, rest []string
	for r := range pages.All(p.cfg.State.Intentions) {
		if ctx.Err() != nil {
			p.warnOfIncompleteSearch(old)
			break
		}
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

// limitLeftSearch returns the context of one search. All clusters that a call deletes share leftSearchTime, and the
// write keeps at least half of the time that the caller still waits. A dry run delays no write, and has no limit.
func (p *plan) limitLeftSearch() (_ context.Context, done func()) {
	if p.dryRun {
		return p.call(), func() {}
	}

	began, limit := time.Now(), leftSearchTime-p.searchedLeft
	if deadline, ok := p.call().Deadline(); ok {
		limit = min(limit, time.Until(deadline)/2)
	}
	ctx, cancel := context.WithTimeout(p.call(), limit)
	return ctx, func() {
		cancel()
		p.searchedLeft += time.Since(began)
	}
}

func (p *plan) warnOfIncompleteSearch(k *identity.KubeCluster) {
	p.add(Warning{Kind: Caution, Name: warning.NameInUse, Inherited: true, Text: sentence(
		"the list of the intentions that refer to Kubernetes cluster %s is incomplete, because the search was stopped "+
			"so as not to delay the deletion. Such intentions stay, and apply to any cluster that gets the same IDs "+
			"later. To review them, run: `countersign intention list`", k.Name)})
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
func (p *plan) idTemplates(ctx context.Context, k *identity.KubeCluster) (own, others *idSet, complete bool) {
	own, others = newIDSet(), newIDSet()
	if k.DefaultID != "" {
		own.add(p.defaultTemplate(k))
	}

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

	for e := range p.view.EntriesFor(func(string) bool { return true }) {
		if ctx.Err() != nil {
			return nil, nil, false
		}
		switch cluster := identity.KubeClusterOf(e.Selectors); {
		case cluster == k.Name:
			own.add(inCluster(e.SPIFFEID, cluster))
		case cluster == "" && strings.Contains(e.SPIFFEID, clusterPlaceholder):
			for _, name := range otherClusters {
				others.add(inCluster(e.SPIFFEID, name))
			}
		default:
			others.add(inCluster(e.SPIFFEID, cluster))
		}
	}
	return own, others, true
}

// idSet is a set of IDs and templates. Most entries have a plain ID, for which a map is the cheaper index.
type idSet struct {
	patterns  map[identity.Pattern]bool // those that match a plain ID
	templates idindex.Index[string]
	added     map[string]bool // the templates
}

func newIDSet() *idSet {
	return &idSet{patterns: map[identity.Pattern]bool{}, added: map[string]bool{}}
}

func (s *idSet) add(id string) {
	if !strings.Contains(id, "{") {
		for _, pattern := range identity.PatternsOf(id) {
			s.patterns[pattern] = true
		}
		return
	}
	if s.added[id] {
		return
	}

	s.added[id] = true
	segments := strings.Split(id, "/")
	for i, segment := range segments {
		if strings.Contains(segment, "{") {
			segments[i] = "*" // as in fitsTemplate
		}
	}
	s.templates.Add(idindex.OfTemplate(strings.Join(segments, "/"), nil), id, id)
}

// fit reports whether fitsTemplate holds for one of the IDs and templates.
func (s *idSet) fit(pattern identity.Pattern) bool {
	if string(pattern) == "spiffe://"+domainOf(string(pattern))+"/*" {
		return false
	}
	return s.patterns[pattern] || s.templates.Any(idindex.OfPattern(pattern), func(template string) bool {
		return fitsTemplate(pattern, template)
	})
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
