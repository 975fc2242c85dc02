package effects

import (
	"slices"
	"strings"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/store/txn"
)

// This file finds the policies and intentions that stop allowing pods when a change of an entry takes their
// default ID. Policies apply to all IDs of a pod, but intentions only to the first, which its proxy presents. Policies
// and intentions are read as they will be after the change, so files that also move the access to the new ID get no
// warning.

// affectedRecords lists some records that stop applying.
type affectedRecords struct {
	names      []string
	hidden     bool // there are some that the caller may not see
	unsearched bool // there may be some, because a search stopped at its limit
}

func (a *affectedRecords) add(name string, visible bool) {
	if !visible {
		a.hidden = true
	} else if !slices.Contains(a.names, name) {
		a.names = append(a.names, name)
	}
}

func (a *affectedRecords) any() bool { return len(a.names) > 0 || a.hidden || a.unsearched }

// full reports whether a warning has no room for further names. They are then not looked for, because each costs a
// search, and files may have thousands of entries.
func (a *affectedRecords) full() bool { return len(a.names) > maxNamed }

func (a *affectedRecords) String() string {
	switch {
	case a.full():
		return Some(a.names[:maxNamed]) + " and others"
	case len(a.names) == 0 && !a.hidden:
		return "possibly some of the related records, which are too many to compare (if your files change many IDs, " +
			"keep all records in them and change fewer at a time)"
	}

	var parts []string
	if len(a.names) > 0 {
		parts = append(parts, Some(a.names))
	}
	if a.hidden {
		parts = append(parts, "records outside your scope")
	}
	if a.unsearched {
		parts = append(parts, "possibly others")
	}
	return strings.Join(parts, ", and ")
}

// defaultLoss collects what one change of an entry takes from pods.
type defaultLoss struct {
	*plan
	ids     []identity.Pattern // the default IDs that are taken
	entries []string           // the IDs of the entries that the pods have afterwards

	allowPolicies, allowRules affectedRecords
}

// compareDefaultAccess warns if the replacement of old by e takes the default ID from pods, and they then lose access.
// Either entry may be nil.
func (p *plan) compareDefaultAccess(old, e *identity.Entry) {
	onlySelectorsMatter := old != nil && e != nil && !old.Expired(p.now) && old.KeepDefault == e.KeepDefault &&
		!p.endsExclusion(old, e)
	if onlySelectorsMatter && slices.Equal(old.Selectors, e.Selectors) {
		return
	}

	// The selectors of these entries stand for the pods that may be affected.
	var affected []*identity.Entry
	if e != nil && !e.Expired(p.now) && !keepsFirst(e) {
		affected = append(affected, e)
	}
	if old != nil && old.KeepDefault != "" {
		affected = append(append(affected, old), p.narrower(old)...)
	}

	loss := &defaultLoss{plan: p}
	for _, x := range affected {
		for _, d := range p.defaultEntries(x) {
			loss.compare(d)
		}
	}
	loss.report()
}

// defaultEntries returns the default IDs that the pods of an entry have today, as entries. An entry that selects only
// agents is taken to be for host processes, unless it says that the agents are on Kubernetes nodes.
func (p *plan) defaultEntries(e *identity.Entry) []*identity.Entry {
	clusters := p.view.Before.KubeClusters()
	onNodes := slices.ContainsFunc(e.Selectors, func(s identity.Selector) bool {
		return s == "agent:kind:kube" || strings.HasPrefix(string(s), "agent:kube-")
	})
	if a, ok := p.cfg.State.Agent(valueOf(e.Selectors, "agent:id")); ok && a.KubeCluster != "" {
		onNodes = true
		clusters = slices.DeleteFunc(slices.Clone(clusters), func(k identity.KubeCluster) bool {
			return k.Name != a.KubeCluster
		})
	}
	if !onNodes && !namesPods(e) {
		return nil
	}
	return scope.Defaults{TrustDomain: p.cfg.TrustDomain, Clusters: clusters}.Entries(e)
}

// compare notes the allows that the pods of a default entry lose, unless they have the same under their new IDs.
func (l *defaultLoss) compare(d *identity.Entry) {
	id, known := scope.PatternOf(d), map[identity.Pattern]shift{}
	namedBy := func(ids identity.Pattern) shift {
		s, ok := known[ids]
		if !ok {
			if identity.MayGive(d.SPIFFEID, d.Selectors, ids) {
				s = l.resolve(shift{sel: selectorsFor(d, ids), at: l.now})
			}
			known[ids] = s
		}
		return s
	}

	// If the pods share one default ID, every record names all of them or none, so one shift decides.
	if !strings.HasSuffix(string(id), "*") && !namedBy(id).matters() {
		return
	}

	policies, _ := l.policiesOverlapping(secret.Root, id)
	for _, x := range policies {
		if x.Deny || l.allowPolicies.full() {
			continue
		}
		if s := namedBy(x.ID); s.matters() && s.loses(d) && !l.policyFollows(x, s.idsAfter()) {
			l.allowPolicies.add(x.Key(), l.seesPolicy(x))
			l.note(id, s)
		}
	}

	outgoing, _ := l.rulesOverlapping(id, anybody)
	incoming, _ := l.rulesOverlapping(anybody, id)
	for i, r := range slices.Concat(outgoing, incoming) {
		if r.Action != identity.Allow || l.allowRules.full() {
			continue
		}
		from, to := r.From, r.To
		own := &from
		if i >= len(outgoing) {
			own = &to
		}
		s := namedBy(*own)
		if !s.matters() || !s.has(s.before[:1], d) || !s.presentsOther() {
			continue
		}
		*own = s.idOf(s.after[0])
		if !l.ruleFollows(r, from, to) {
			l.allowRules.add(ruleName(r), l.seesRule(r))
			l.note(id, s)
		}
	}
}

// policyFollows reports whether all that a policy allows, or denies, also applies to one of the IDs.
func (p *plan) policyFollows(x *secret.Policy, ids []identity.Pattern) bool {
	missing := x.Can
	for _, id := range ids {
		if x.ID.Matches(string(id)) {
			return true
		}

		related, _ := p.policiesOverlapping(x.Prefix, id)
		for _, o := range related {
			rest := without(missing, o.Can)
			counts := o.Deny || o.Guarded || !x.Guarded
			if o.Deny != x.Deny || !counts || !spans(o, x.Prefix, id) || len(rest) == len(missing) {
				continue
			}
			missing = rest
			if !p.view.PolicyChanged(o) {
				p.restOn(txn.SecretPolicy, o.Key(), o.Revision)
			}
		}
	}
	return len(missing) == 0
}

func (l *defaultLoss) note(id identity.Pattern, s shift) {
	if !slices.Contains(l.ids, id) {
		l.ids = append(l.ids, id)
	}
	for _, e := range s.after {
		if !slices.Contains(l.entries, e.ID) {
			l.entries = append(l.entries, e.ID)
		}
	}
}

// report gives every sentence the same remedy, because an entry has only one position for the default ID.
func (l *defaultLoss) report() {
	position := identity.DefaultLast
	if l.allowRules.any() {
		position = identity.DefaultFirst
	}

	for _, found := range []struct {
		records *affectedRecords
		format  string
	}{
		{&l.allowPolicies, "lose it, and with it the access that these secret policies give: %s"},
		{&l.allowRules, "stop presenting it, so these intentions no longer allow calls from or to them: %s"},
	} {
		if !found.records.any() {
			continue
		}
		l.add(Warning{
			Kind: Caution, Name: warning.DefaultIDLost, Concerns: l.entries,
			Text: sentence("matching pods with the default ID %s "+found.format+". Either allow the same for their "+
				"new ID first, or keep the default ID by giving their entry --keep-default %s (keep_default in a "+
				"file, keepDefaultID in a WorkloadIdentity)", Some(l.ids), found.records.String(), position),
		})
	}
}
