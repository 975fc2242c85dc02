package effects

import (
	"slices"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/view"
)

// This file finds the changes of a workload's default identity, which is that of its oldest entry unless one puts the
// kube cluster's first. Members do not know all workloads, so an entry's selectors stand for its workloads.

// maxNarrower is how many entries with further selectors stand for the workloads of a changed one.
const maxNarrower = 100

func keepsFirst(e *identity.Entry) bool {
	return e != nil && e.KeepDefault == identity.DefaultFirst && !e.ProcessesOnly()
}

// compareDefaults warns if the replacement of old by e gives some workloads another default identity. Either may be
// nil.
func (p *plan) compareDefaults(old, e *identity.Entry) {
	keepsRanks := old == nil || e != nil && slices.Equal(old.Selectors, e.Selectors) // a new entry is the youngest
	if keepsRanks && keepsFirst(old) == keepsFirst(e) {
		return
	}
	for _, x := range []*identity.Entry{old, e} {
		if x != nil && (p.defaultChanges(x.ID, x) || slices.ContainsFunc(p.narrower(x), func(o *identity.Entry) bool {
			return p.defaultChanges(x.ID, o)
		})) {
			return
		}
	}
}

// defaultOf returns the entry that decides the default identity among a workload's entries, and that identity.
func defaultOf(entries []*identity.Entry) (by *identity.Entry, id string) {
	if i := slices.IndexFunc(entries, keepsFirst); i >= 0 {
		return entries[i], "their Kubernetes cluster's default ID"
	}
	return entries[0], entries[0].SPIFFEID
}

// defaultChanges warns if the workloads of an entry get another default identity, because the entry with the ID begins
// or ceases to give it.
func (p *plan) defaultChanges(id string, of *identity.Entry) bool {
	usable := func(all []*identity.Entry) []*identity.Entry {
		return slices.DeleteFunc(all, func(o *identity.Entry) bool {
			return o.Expired(p.now) || o.ProcessesOnly() && namesPods(of)
		})
	}
	before, after := p.view.MatchBoth(of.Selectors, maxMatched)
	before, after = usable(before), usable(after)
	if len(before) == 0 || len(after) == 0 {
		return false
	}
	was, from := defaultOf(before)
	is, to := defaultOf(after)
	onlyRenamed := was.ID == is.ID && keepsFirst(was) == keepsFirst(is) // which has a warning of its own
	if from == to || was.ID != id && is.ID != id || onlyRenamed {
		return false
	}
	w := Warning{Kind: Caution, Name: warning.DefaultIdentity, Text: sentence(
		"the default identity of workloads with %s changes from %s to %s", api.SelectorsToWire(of.Selectors), from, to)}
	for _, o := range after {
		w.Concerns = append(w.Concerns, o.ID)
	}
	p.add(w)
	return true
}

// narrower returns some of the entries that have e's selectors and more. No index of the store finds them, so only a
// plan that has read all entries anyway looks for them.
func (p *plan) narrower(e *identity.Entry) (found []*identity.Entry) {
	if !p.whole || len(e.Selectors) == 0 {
		return nil
	}
	having := p.indexEntries().having
	rarest := having[slices.MinFunc(e.Selectors, func(a, b identity.Selector) int {
		return len(having[a]) - len(having[b])
	})]
	for _, o := range rarest[:min(len(rarest), maxCompared)] {
		if len(found) < maxNarrower && len(o.Selectors) > len(e.Selectors) && view.Matches(e, o.Selectors) {
			found = append(found, o)
		}
	}
	return found
}

// compareScopeDefaults warns if a kube cluster's new default ID keeps the operators of some scopes from their entries.
// old is nil for a new cluster.
func (p *plan) compareScopeDefaults(old, k *identity.KubeCluster) {
	outside := func(s *identity.Scope, k *identity.KubeCluster) bool {
		return k != nil && len(scope.ForeignDefaults(s, scope.Defaults{
			TrustDomain: p.cfg.TrustDomain, Clusters: []identity.KubeCluster{*k},
		})) > 0
	}
	var affected, lockedOut scope.Set
	for _, s := range p.view.Scopes() {
		if !outside(&s, k) {
			continue
		}
		affected = append(affected, &s) // the earlier default may have left some of its entries to it
		if pods := scope.OfPods(s); outside(pods, k) && !outside(pods, old) {
			lockedOut = append(lockedOut, &s)
		}
	}
	after := scope.Defaults{TrustDomain: p.cfg.TrustDomain, Clusters: p.view.KubeClusters()}
	p.warnOfLockedOutScopes(lockedOut, after)
	if len(affected) == 0 || (old != nil && old.DefaultID == k.DefaultID) {
		return
	}
	before := scope.Defaults{TrustDomain: p.cfg.TrustDomain, Clusters: p.view.Before.KubeClusters()}
	losing, all := scope.NewIndex(affected), scope.NewIndex(scope.SetOf(p.view.Scopes()))
	entries, _ := p.view.Entries("", 0)
	var stranded []string
	for _, e := range entries {
		if !e.Expired(p.now) && losing.For(e).Manages(e, before) && !all.For(e).Manages(e, after) {
			stranded = append(stranded, Describe(e))
		}
	}
	p.WarnStranded(stranded)
}

// warnOfLockedOutScopes gives the remedy for the first few scopes, and names the rest.
func (p *plan) warnOfLockedOutScopes(scopes scope.Set, d scope.Defaults) {
	var rest []string
	for i, s := range scopes {
		if i >= maxNamed {
			rest = append(rest, s.Name)
			continue
		}
		p.warn(LocksOut, warning.ScopeDefaults, "the cluster's default IDs are outside scope %s, so the scope's "+
			"operators cannot manage entries that match this cluster's pods. %s",
			s.Name, scope.DefaultsRemedy(s, nil, d))
	}
	p.warnOf(LocksOut, warning.ScopeDefaults, "the cluster's default IDs are also outside these scopes: %s. See "+
		"docs/reference/roles.md#add-a-second-kubernetes-cluster for the remedy", rest)
}
