package effects

import (
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/defaultid"
	"countersign.io/countersign/server/change/view"
)

// This file finds the workloads whose IDs a change of an entry or of a default ID alters. Members do not know all
// workloads, so a list of selectors stands for those that have no others that matter.

// shift is what the view's changes do to the IDs of some workloads, at one time.
type shift struct {
	sel []identity.Selector
	at  time.Time
	// The first entry of each list gives the ID that a proxy presents.
	before, after []*identity.Entry
	// revived is a withdrawn entry that becomes another one. Its ID then stands for all that the workloads had.
	revived *identity.Entry
	// guessed says that the workloads are those of an unchanged entry, which may have none that the change concerns.
	guessed bool
}

func (s shift) idOf(e *identity.Entry) identity.Pattern { return idFor(e, s.sel) }

func (s shift) idsAfter() (ids []identity.Pattern) {
	for _, e := range s.after {
		ids = append(ids, s.idOf(e))
	}
	return ids
}

// loses reports whether the workloads had the IDs of e, and no longer get them.
func (s shift) loses(e *identity.Entry) bool { return s.has(s.before, e) && !s.has(s.after, e) }

// has reports whether one of the entries gives the same IDs as e. It compares the templates first, because filling them
// in costs far more.
func (s shift) has(entries []*identity.Entry, e *identity.Entry) bool {
	if slices.ContainsFunc(entries, func(o *identity.Entry) bool { return o.SPIFFEID == e.SPIFFEID }) {
		return true
	}
	id := s.idOf(e)
	return !strings.HasSuffix(string(id), "*") &&
		slices.ContainsFunc(entries, func(o *identity.Entry) bool { return s.idOf(o) == id })
}

// matters reports whether the workloads lose an ID or present another, and still have one afterwards.
func (s shift) matters() bool {
	if len(s.before) == 0 || len(s.after) == 0 {
		return false
	}
	return s.presentsOther() || slices.ContainsFunc(s.before, s.loses)
}

func (s shift) presentsOther() bool { return !s.has(s.after[:1], s.before[0]) }

// shiftsOf returns the shifts that one of the view's changes may cause. complete is false if there are too many.
func (p *plan) shiftsOf(c view.Change) (all []shift, complete bool) {
	complete = true
	add := func(s shift) {
		s.at = p.now
		for _, s.sel = range p.inClusters(s.sel) {
			all = append(all, p.overTime(s)...)
		}
	}
	// A workload may also match any other entry, whose ID it keeps or comes to present.
	addAround := func(e *identity.Entry, anyEntry, overtakes bool) {
		add(shift{sel: withoutWithdrawn(e.Selectors)})
		if !anyEntry && !overtakes {
			return
		}
		compared := 0
		for _, o := range p.entriesNear(e) {
			both, ok := commonWorkloads(e, o)
			if !ok || len(both) == len(e.Selectors) || (!anyEntry && !p.isDenied(o)) {
				continue
			}
			if compared++; compared > maxCompared {
				complete = false
				return
			}
			add(shift{sel: both, guessed: !p.view.EntryChanged(o)})
		}
	}

	if old, k, _ := view.As[identity.KubeCluster](c); old != nil && k != nil && old.DefaultID != k.DefaultID {
		pods := &identity.Entry{Selectors: []identity.Selector{identity.Selector("k8s:cluster:" + k.Name)}}
		add(shift{sel: pods.Selectors})
		for _, e := range p.entriesNear(pods) {
			if both, ok := commonWorkloads(e, pods); ok && e.KeepDefault != "" {
				addAround(&identity.Entry{Selectors: both}, p.isDenied(p.defaultEntry(old)), keepsFirst(e))
			}
		}
	}

	old, e, _ := view.As[identity.Entry](c)
	for _, x := range []*identity.Entry{old, e} {
		// A reservation that begins or ends changes the IDs of other entries' workloads, which it does not ask for.
		first := len(all)
		for _, sel := range p.concernedByReservation(x) {
			addAround(&identity.Entry{Selectors: sel}, p.isDenied(x), true)
		}
		for i := first; i < len(all); i++ {
			all[i].guessed = true
		}
	}
	if old != nil && e != nil && givesTheSame(old, e) {
		return all, complete
	}
	if old != nil {
		isDenied := p.isDenied(old) || (old.KeepDefault != "" && slices.ContainsFunc(p.defaultEntries(old), p.isDenied))
		addAround(old, isDenied && !isWithdrawn(old), false)
	}
	if e != nil && !isWithdrawn(e) {
		if old != nil && isWithdrawn(old) {
			add(shift{sel: e.Selectors, revived: old})
		}
		// A new entry is the youngest, and an update keeps its rank.
		overtakes := keepsFirst(e) || (old != nil && !onlyTakes(old, e))
		addAround(e, false, overtakes && p.hasDenyRules())
	} else if e != nil && e.KeepDefault != "" {
		add(shift{sel: withoutWithdrawn(e.Selectors)})
	}
	return all, complete
}

// concernedByReservation returns the selectors of the workloads to which a lesser entry would give the ID of an admin
// or downstream entry, which may be nil. It reads all entries, so it returns nothing if there is no deny to escape.
func (p *plan) concernedByReservation(e *identity.Entry) (all [][]identity.Selector) {
	if e == nil || !e.Powerful() {
		return nil
	}
	if !p.hasDenyRules() && !p.isDenied(e) {
		return nil
	}

	id := identity.Pattern(e.SPIFFEID)
	for _, g := range p.giversOf(e.SPIFFEID) {
		if excludes(e, g) && identity.MayGive(g.SPIFFEID, g.Selectors, id) {
			all = append(all, selectorsFor(g, id))
		}
	}
	return all
}

// giversOf returns the entries, and the default IDs that they keep, whose text before the first placeholder begins the
// ID. They are in the order of the entries, because a refusal names the first escape, and an entry of that one can
// accept it.
func (p *plan) giversOf(id string) (found []*identity.Entry) {
	x := p.indexEntries()
	if x.byPrefix == nil {
		for _, e := range x.all {
			x.givers = append(x.givers, e)
			if e.KeepDefault != "" {
				x.givers = append(x.givers, p.defaultEntries(e)...)
			}
		}
		x.byPrefix = make(map[string][]int, len(x.givers))
		for i, g := range x.givers {
			prefix, _, _ := strings.Cut(g.SPIFFEID, "{")
			x.byPrefix[prefix] = append(x.byPrefix[prefix], i)
		}
	}

	var positions []int
	for length := range len(id) + 1 {
		positions = append(positions, x.byPrefix[id[:length]]...)
	}
	slices.Sort(positions)
	for _, i := range positions {
		found = append(found, x.givers[i])
	}
	return found
}

// reserving returns an admin or downstream entry that keeps e from issuing an ID, or nil.
func reserving(state entrySource, e *identity.Entry, id string, at time.Time) *identity.Entry {
	for _, o := range slices.Concat(state.AdminEntries(id), state.DownstreamEntries(id)) {
		if o.ID != e.ID && !o.Expired(at) && excludes(o, e) {
			return o
		}
	}
	return nil
}

func givesTheSame(a, b *identity.Entry) bool { return onlyTakes(a, b) && onlyTakes(b, a) }

// onlyTakes reports whether e gives the IDs of old to no further workloads, and for no longer.
func onlyTakes(old, e *identity.Entry) bool {
	return old.SPIFFEID == e.SPIFFEID && old.KeepDefault == e.KeepDefault && !endsBefore(old.ExpiresAt, e.ExpiresAt) &&
		identity.Subset(old.Selectors, e.Selectors) && old.ProcessesOnly() == e.ProcessesOnly()
}

func isWithdrawn(e *identity.Entry) bool { return slices.Contains(e.Selectors, identity.Withdrawn) }

func withoutWithdrawn(sel []identity.Selector) []identity.Selector {
	return without(sel, []identity.Selector{identity.Withdrawn})
}

// inClusters divides the workloads with some selectors by the Kubernetes clusters that give them a default ID.
func (p *plan) inClusters(sel []identity.Selector) (all [][]identity.Selector) {
	sel = identity.SortSelectors(p.implied(sel))
	for _, d := range p.defaultEntries(&identity.Entry{Selectors: sel}) {
		all = append(all, d.Selectors)
	}
	inOthers := identity.KubeClusterOf(sel) == "" && len(all) < len(p.kubeClusterNames())
	if len(all) == 0 || inOthers {
		all = append(all, sel)
	}
	return all
}

// overTime returns the shifts of some workloads that matter: at s.at, and whenever one of their entries expires later.
func (p *plan) overTime(s shift) (all []shift) {
	times := []time.Time{s.at}
	for _, e := range slices.Concat(p.view.MatchBoth(s.sel, maxMatched)) {
		if e.ExpiresAt.After(s.at) && !slices.ContainsFunc(times, e.ExpiresAt.Equal) {
			times = append(times, e.ExpiresAt)
		}
	}
	for _, s.at = range times {
		if s = p.resolve(s); s.matters() {
			all = append(all, s)
		}
	}
	return all
}

// resolve sets the entries of a shift.
func (p *plan) resolve(s shift) shift {
	sel := identity.SortSelectors(append(slices.Clone(s.sel), identity.Withdrawn))
	before, after := p.view.MatchBoth(sel, maxMatched)
	var withheld []*identity.Entry
	s.before, withheld = p.entriesOf(p.view.Before, before, s)
	s.after, _ = p.entriesOf(p.view, after, s)
	switch {
	case s.revived != nil:
		s.before = []*identity.Entry{s.revived}
	case len(s.before) == 0 && len(s.after) == 1 && s.after[0].IsDefault():
		s.before = withheld // the denies for their IDs are why they kept the default ID from these pods
	}
	return s
}

// entrySource is the state before or after the changes.
type entrySource interface {
	KubeCluster(name string) (*identity.KubeCluster, bool)
	AdminEntries(id string) []*identity.Entry
	DownstreamEntries(id string) []*identity.Entry
}

// entriesOf returns the entries that issuance would use, given those that match. If it has none, withheld has the
// withdrawn entries that keep the default ID from the workloads.
func (p *plan) entriesOf(state entrySource, matching []*identity.Entry, s shift) (live, withheld []*identity.Entry) {
	ofPods, keepsDefault := namesPods(&identity.Entry{Selectors: s.sel}), false
	for _, e := range matching {
		switch {
		case e.Expired(s.at), ofPods && (&identity.Entry{Selectors: withoutWithdrawn(e.Selectors)}).ProcessesOnly():
		case isWithdrawn(e):
			withheld, keepsDefault = append(withheld, e), keepsDefault || e.KeepDefault != ""
		default:
			live = append(live, e)
		}
	}
	if len(live) == 0 && len(withheld) > 0 && !keepsDefault {
		return nil, withheld
	}

	live = defaultid.Add(live, func() *identity.Entry {
		if k, ok := state.KubeCluster(identity.KubeClusterOf(s.sel)); ok && k.DefaultID != "" {
			return p.defaultEntry(k)
		}
		return nil
	})
	return slices.DeleteFunc(live, func(e *identity.Entry) bool {
		return reserving(state, e, string(s.idOf(e)), s.at) != nil
	}), nil
}

func (p *plan) defaultEntry(k *identity.KubeCluster) *identity.Entry {
	return &identity.Entry{ID: identity.DefaultEntryID(k.Name), SPIFFEID: p.cfg.TrustDomain.IDString() + k.DefaultID}
}

// within returns the shifts that matter of those workloads to which an entry gives an ID of the pattern. Further
// entries may match them, and hide a shift until they expire.
func (p *plan) within(s shift, e *identity.Entry, ids identity.Pattern) []shift {
	if !identity.MayGive(e.SPIFFEID, s.sel, ids) {
		return nil
	}
	s.sel = selectorsFor(&identity.Entry{SPIFFEID: e.SPIFFEID, Selectors: s.sel}, ids)
	return p.overTime(s)
}

// isDenied reports whether a deny may apply to the IDs of an entry, but not to all others.
func (p *plan) isDenied(e *identity.Entry) bool {
	id, all := scope.PatternOf(e), p.everybody()
	policies, allPolicies := p.denyPolicies(id)
	from, allFrom := p.denyRules(id, anybody)
	to, allTo := p.denyRules(anybody, id)
	return !allPolicies || !allFrom || !allTo ||
		slices.ContainsFunc(policies, func(x *secret.Policy) bool { return x.ID != all }) ||
		slices.ContainsFunc(from, func(r *identity.Intention) bool { return r.From != all }) ||
		slices.ContainsFunc(to, func(r *identity.Intention) bool { return r.To != all })
}

// target says for which kinds of workload an entry is.
type target struct{ tokens, processes, pods bool }

func targetOf(e *identity.Entry) target {
	return target{tokens: e.NamesProvider(), processes: e.ProcessesOnly(), pods: namesPods(e)}
}

func (t target) overlaps(o target) bool {
	return t.tokens == o.tokens && (!t.processes || !o.pods) && (!t.pods || !o.processes)
}

// commonWorkloads returns the selectors of the workloads that match both entries, or false if there can be none.
func commonWorkloads(a, b *identity.Entry) ([]identity.Selector, bool) {
	if !targetOf(a).overlaps(targetOf(b)) {
		return nil, false
	}

	both := identity.SortSelectors(slices.Concat(a.Selectors, b.Selectors))
	for i := 1; i < len(both); i++ { // selectors with the same slot are adjacent
		if one := slotOrClaim(both[i]); one != "" && one == slotOrClaim(both[i-1]) {
			return nil, false
		}
	}
	return both, true
}

// slotOrClaim is slot, but also separates the tokens of identity providers, and images. A claim can be a list, but two
// entries that differ in one are nearly always for different callers. A container has one tag and one digest.
func slotOrClaim(s identity.Selector) string {
	isImage := s.Name() == identity.SelectorContainerImage
	switch {
	case isImage && strings.Contains(s.Value(), "sha256:"):
		return s.Name() + ":digest"
	case isImage, s.OfProvider():
		return subjectOf(s)
	}
	return slot(s)
}

// entryIndex holds the entries that there will be, and the earlier versions of those that the view changes.
type entryIndex struct {
	all     []*identity.Entry
	having  map[identity.Selector][]*identity.Entry
	filling map[string]int // how many entries have a selector in each slot

	lacking map[targetSlot][]*identity.Entry // a cache of the entries that overlap a target and leave a slot empty
	cached  int                              // entries in lacking

	givers   []*identity.Entry // of giversOf
	byPrefix map[string][]int  // indexes of givers
}

type targetSlot struct {
	target target
	slot   string
}

func (p *plan) indexEntries() *entryIndex {
	if p.entries != nil {
		return p.entries
	}

	x := &entryIndex{
		having: map[identity.Selector][]*identity.Entry{}, filling: map[string]int{},
		lacking: map[targetSlot][]*identity.Entry{},
	}
	after, _ := p.view.Entries("", 0)
	x.all = slices.Clone(after)
	for _, c := range p.view.Changes {
		if old, _, _ := view.As[identity.Entry](c); old != nil {
			x.all = append(x.all, old)
		}
	}
	x.all = slices.DeleteFunc(x.all, func(e *identity.Entry) bool {
		return e.Expired(p.now) || (isWithdrawn(e) && e.KeepDefault == "")
	})
	for i, e := range x.all {
		if isWithdrawn(e) { // its pods fall back to the default ID, although those around them may not
			kept := *e
			kept.Selectors = withoutWithdrawn(e.Selectors)
			e, x.all[i] = &kept, &kept
		}
		slots := map[string]bool{}
		for _, s := range e.Selectors {
			x.having[s] = append(x.having[s], e)
			slots[slotOrClaim(s)] = true
		}
		for one := range slots {
			x.filling[one]++
		}
	}
	p.entries = x
	return x
}

// entriesNear returns the entries that may have a workload in common with e, and some others. Files can replace
// thousands of entries, so it leaves out those that e's target and its most telling selector rule out.
func (p *plan) entriesNear(e *identity.Entry) []*identity.Entry {
	x, key := p.indexEntries(), targetSlot{target: targetOf(e)}
	same, mostRuledOut := x.all, 0
	for _, s := range e.Selectors {
		one := slotOrClaim(s)
		if ruledOut := x.filling[one] - len(x.having[s]); one != "" && ruledOut > mostRuledOut {
			same, mostRuledOut, key.slot = x.having[s], ruledOut, one
		}
	}

	lacking, known := x.lacking[key]
	if !known && key.slot != "" {
		inSlot := func(s identity.Selector) bool { return slotOrClaim(s) == key.slot }
		for _, o := range x.all {
			if key.target.overlaps(targetOf(o)) && !slices.ContainsFunc(o.Selectors, inSlot) {
				lacking = append(lacking, o)
			}
		}
		if x.cached >= maxIndexedShifts { // every key of a label is a slot, so there can be a long list for each entry
			clear(x.lacking)
			x.cached = 0
		}
		x.lacking[key] = lacking
		x.cached += len(lacking)
	}
	return slices.Concat(same, lacking)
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
