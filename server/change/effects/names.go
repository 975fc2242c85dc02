package effects

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/store/idindex"
)

// This file finds the patterns in rules and policies that probably do not cover the workloads that they are meant for.
// Any ID can be minted, so a name that no entry gives is suspect only if a similar one is in use.

func (p *plan) everybody() identity.Pattern {
	return identity.Pattern(p.cfg.TrustDomain.IDString() + "/*")
}

// maySee reports whether the caller may learn which entries give the IDs.
func (p *plan) maySee(ids string) bool { return p.scopes == nil || p.scopes.HasID(ids) }

// examineName judges a pattern by the trust domains and the entries. consequence says what follows for a foreign one.
func (p *plan) examineName(name identity.Pattern, deny bool, consequence string) {
	td := domainOf(string(name))
	kind := Caution
	if deny { // an allow that misses is soon noticed, and a deny is not
		kind = NoEffect
	}
	switch {
	case td == p.cfg.TrustDomain.Name() && !p.maySee(string(name)):
	case td == p.cfg.TrustDomain.Name():
		if _, known := p.slips[name]; !known {
			if p.slips == nil {
				p.slips = map[identity.Pattern]string{}
			}
			p.slips[name] = p.misplacedStar(name)
		}
		if text := p.slips[name]; text != "" {
			p.warn(kind, warning.Misspelled, "%s", text)
		} else if deny {
			p.examineUnknown(name)
		}
	case p.view.Federated(td) != nil:
	case deny:
		p.warn(kind, warning.NoFederation,
			"this deny has no effect, because there is no federation with %s (this trust domain is %s)",
			td, p.cfg.TrustDomain)
	case consequence != "": // for an intention, examineObstacles says it
		p.warn(kind, warning.NoFederation, "there is no federation with %s, so %s", td, consequence)
	}
}

// misplacedStar explains a pattern that covers no known ID, but would with or without a final /*, or in lower case.
func (p *plan) misplacedStar(name identity.Pattern) string {
	base, below := strings.CutSuffix(string(name), "/*")
	lower := identity.Pattern(strings.ToLower(string(name)))
	switch {
	case name == p.everybody() || p.given(name):
	case !below && p.given(name+"/*"):
		return fmt.Sprintf("%s matches one exact ID, which no entry issues. To match the IDs below it, write %[1]s/*",
			name)
	case below && p.given(identity.Pattern(base)):
		return fmt.Sprintf("%s matches only IDs below %s, and no entry issues such an ID. To match that ID itself, "+
			"leave out /*", name, base)
	case lower != name && p.given(lower):
		return fmt.Sprintf("no entry issues %s, and IDs are case-sensitive. Did you mean %s?", name, lower)
	}
	return ""
}

// examineUnknown looks for an entry whose ID is nearly that of a pattern which no entry gives.
func (p *plan) examineUnknown(name identity.Pattern) {
	if name == p.everybody() || p.given(name) {
		return
	}
	base, below := strings.CutSuffix(string(name), "/*")
	folder, segments := base, strings.Count(base, "/")+1
	var nearby []string
	for len(nearby) == 0 && len(folder) > len(p.cfg.TrustDomain.IDString()) {
		folder = folder[:strings.LastIndexByte(folder, '/')]
		nearby = p.view.GivenIDs(folder+"/", maxCompared)
	}
	for _, id := range nearby {
		if below {
			parts := strings.SplitN(id, "/", segments+1)
			id = strings.Join(parts[:min(segments, len(parts)-1)], "/") + "/*"
		}
		if similar(string(name), id) && p.maySee(id) {
			p.warn(Caution, warning.Misspelled, "no entry issues %s. Did you mean %s?", name, id)
			return
		}
	}
}

// firstGiven returns the first ID or template of an entry that begins with the text, or "".
func (p *plan) firstGiven(prefix string) string { return strings.Join(p.view.GivenIDs(prefix, 1), "") }

// given reports whether an entry or a kube cluster's default can give an ID of the pattern. Of the templates that have
// a placeholder where the pattern has text, it tries one for each segment.
func (p *plan) given(name identity.Pattern) bool {
	prefix, below := strings.CutSuffix(string(name), "*")
	if first := p.firstGiven(prefix); first == prefix || below && first != "" {
		return true
	}
	for i := len(p.cfg.TrustDomain.IDString()); i < len(prefix); i++ {
		if prefix[i] != '/' {
			continue
		}
		if p.firstGiven(prefix[:i+1]) == "" {
			break
		}
		if t := p.firstGiven(prefix[:i+1] + "{"); t != "" && access.MayGive(t, nil, name) {
			return true
		}
	}
	return p.otherSources().Any(idindex.OfPattern(name), func(template string) bool {
		return access.MayGive(template, nil, name)
	})
}

// otherSources indexes the IDs and templates that ACME accounts and Kubernetes clusters' defaults give.
func (p *plan) otherSources() *idindex.Index[string] {
	if p.sources != nil {
		return p.sources
	}

	var all []string
	for _, a := range p.view.ACMEAccounts() {
		all = append(all, a.SPIFFEID)
	}
	for _, k := range p.view.KubeClusters() {
		if k.DefaultID != "" {
			all = append(all, p.cfg.TrustDomain.IDString()+k.DefaultID)
		}
	}
	p.sources = new(idindex.Index[string])
	for i, template := range all {
		p.sources.Add(idindex.OfTemplate(template, nil), strconv.Itoa(i), template)
	}
	return p.sources
}

// examineSpelling judges the name in a deny that meets no allow, by the names that nearby allows have.
func (p *plan) examineSpelling(name identity.Pattern, allowed []identity.Pattern) {
	base, below := strings.CutSuffix(string(name), "/*")
	if p.slips[name] != "" || slices.Contains(allowed, name) || p.firstGiven(base) == base {
		return
	}
	for _, other := range allowed {
		if !below && strings.HasPrefix(string(other), base+"/") || below && string(other) == base ||
			similar(string(name), string(other)) {
			p.warn(Caution, warning.Misspelled, "this deny blocks nothing that is allowed. It names %s, but an allow "+
				"names %s, so check the spelling",
				name, other)
			return
		}
	}
}

// similar reports whether two different names differ only by case, or by one slip of the keyboard. Names that differ
// in a digit, or in a short last segment, are usually siblings.
func similar(a, b string) bool {
	if a == b || strings.EqualFold(a, b) {
		return a != b
	}
	if last := strings.TrimRight(b, "/*"); len(last)-strings.LastIndexByte(last, '/') <= 3 {
		return false
	}
	for a != "" && b != "" && a[0] == b[0] {
		a, b = a[1:], b[1:]
	}
	for a != "" && b != "" && a[len(a)-1] == b[len(b)-1] {
		a, b = a[:len(a)-1], b[:len(b)-1]
	}
	swapped := len(a) == 2 && len(b) == 2 && a[0] == b[1] && a[1] == b[0]
	return (swapped || len(a) <= 1 && len(b) <= 1) && !strings.ContainsAny(a+b, "0123456789")
}
