package effects

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/defaultid"
)

// defaultPods stands for the pods of one Kubernetes cluster that have some selectors. It tells what the view's changes
// do to their default ID.
type defaultPods struct {
	*plan
	entry *identity.Entry // has the template of the default ID, and the pods' selectors
	known map[identity.Pattern]podChange
}

// podChange is what happens to the default ID of some pods.
type podChange struct {
	losesID       bool // they had it, and no longer get it
	presentsOther bool // it was their first ID, and no longer is

	// These describe the entries that match the pods afterwards, the oldest first.
	ids     []identity.Pattern
	entries []string
}

// namedBy returns the change for those of the pods whose default ID matches a pattern.
func (d *defaultPods) namedBy(pattern identity.Pattern) podChange {
	change, ok := d.known[pattern]
	if ok || !identity.MayGive(d.entry.SPIFFEID, d.entry.Selectors, pattern) {
		return change
	}

	sel := selectorsFor(d.entry, pattern)
	had, presented := d.defaultAmong(d.usable(d.view.Before.MatchUpTo(sel, maxMatched)), sel)
	after := d.usable(d.view.MatchUpTo(sel, maxMatched))
	has, presents := d.defaultAmong(after, sel)

	change = podChange{losesID: had && !has, presentsOther: presented && !presents}
	for _, e := range after {
		change.ids, change.entries = append(change.ids, idFor(e, sel)), append(change.entries, e.ID)
	}
	d.known[pattern] = change
	return change
}

func (d *defaultPods) usable(entries []*identity.Entry) []*identity.Entry {
	return slices.DeleteFunc(entries, func(e *identity.Entry) bool { return e.Expired(d.now) || e.ProcessesOnly() })
}

// defaultAmong reports whether pods with these entries and selectors have their default ID, and have it first.
func (d *defaultPods) defaultAmong(entries []*identity.Entry, sel []identity.Selector) (has, first bool) {
	id := idFor(d.entry, sel)
	givesIt := func(e *identity.Entry) bool {
		return e.SPIFFEID == d.entry.SPIFFEID || (idFor(e, sel) == id && !strings.HasSuffix(string(id), "*"))
	}

	entries = defaultid.Add(slices.Clip(entries), func() *identity.Entry { return d.entry })
	return slices.ContainsFunc(entries, givesIt), givesIt(entries[0])
}

// idFor returns the narrowest pattern that has the IDs which an entry gives to workloads with the selectors.
func idFor(e *identity.Entry, sel []identity.Selector) identity.Pattern {
	return scope.PatternOf(&identity.Entry{SPIFFEID: e.SPIFFEID, Selectors: sel})
}

// selectorsFor adds to an entry's selectors those that a workload must have for the entry's template to yield an ID of
// the pattern. For example, only the service account web gets /ns/shop/sa/web from /ns/{k8s:ns}/sa/{k8s:sa}. It draws
// no conclusion from a path segment with several placeholders.
func selectorsFor(e *identity.Entry, pattern identity.Pattern) []identity.Selector {
	sel := slices.Clone(e.Selectors)
	templates, segments := strings.Split(e.SPIFFEID, "/"), strings.Split(strings.TrimSuffix(string(pattern), "/*"), "/")
	for i, segment := range segments[:min(len(segments), len(templates))] {
		if strings.Count(templates[i], "{") != 1 {
			continue
		}
		prefix, rest, _ := strings.Cut(templates[i], "{")
		name, suffix, _ := strings.Cut(rest, "}")
		if valueOf(sel, name) == "" {
			value := strings.TrimSuffix(strings.TrimPrefix(segment, prefix), suffix)
			sel = append(sel, identity.Selector(name+":"+value))
		}
	}
	slices.Sort(sel)
	return sel
}
