package impact

import (
	"cmp"
	"maps"
	"slices"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/calls/authn/scope"
)

// The kinds of cuts, in the order in which they are listed.
const (
	kindIdentity = "identity"
	kindCall     = "call"
	kindSecret   = "secret"
)

const (
	// maxCuts is how many cuts of each kind are listed, so that one kind cannot hide the others.
	maxCuts = 50
	// neverSeen is what no member can know.
	neverSeen = "calls without a proxy or in the last two minutes, transit keys, workloads whose agent is away, " +
		"and what was last used more than a day ago"
)

type cut = adminv1.InUse_Cut

type cutKey struct {
	kind, id, target string
	port             uint32
}

// report collects the answer, and knows what the caller may see.
type report struct {
	scopes scope.Set // nil: the caller sees everything
	now    time.Time
	cuts   map[cutKey]*cut
	gaps   map[string]bool
}

func newReport(scopes scope.Set, now time.Time) *report {
	return &report{scopes: scopes, now: now, cuts: map[cutKey]*cut{}, gaps: map[string]bool{}}
}

func (r *report) seesID(id string) bool { return r.scopes == nil || r.scopes.HasID(id) }

func (r *report) seesSecret(name string) bool { return r.scopes == nil || r.scopes.HasSecret(name) }

func (r *report) seesWorkload(sel []identity.Selector) bool {
	return r.scopes == nil || r.scopes.HasWorkload(sel)
}

// add keeps one cut for each use, however many members and requests have shown it.
func (r *report) add(c *cut) {
	key := cutKey{c.Kind, c.Id, c.Target, c.Port}
	if old := r.cuts[key]; old == nil || cmp.Or(certainFirst(c, old), latestFirst(c, old)) < 0 {
		r.cuts[key] = c
	}
}

func (r *report) addGap(text string) { r.gaps[text] = true }

func certainFirst(a, b *cut) int {
	switch {
	case a.Uncertain == b.Uncertain:
		return 0
	case b.Uncertain:
		return -1
	}
	return 1
}

func latestFirst(a, b *cut) int {
	return cmp.Or(b.Last.AsTime().Compare(a.Last.AsTime()), cmp.Compare(a.Text, b.Text))
}

func (r *report) result() *adminv1.InUse {
	out := &adminv1.InUse{Gaps: slices.Sorted(maps.Keys(r.gaps))}
	if r.scopes != nil {
		out.Gaps = append(out.Gaps, "what is outside "+r.scopes.String())
	}
	out.Gaps = append(out.Gaps, neverSeen)

	byKind := map[string][]*cut{}
	for _, c := range r.cuts {
		byKind[c.Kind] = append(byKind[c.Kind], c)
	}
	for _, kind := range []string{kindIdentity, kindCall, kindSecret} {
		all := byKind[kind]
		slices.SortFunc(all, func(a, b *cut) int { return cmp.Or(certainFirst(a, b), cmp.Compare(a.Text, b.Text)) })
		listed := all[:min(len(all), maxCuts)]
		out.Cuts = append(out.Cuts, listed...)
		out.Omitted += uint32(len(all) - len(listed))
	}

	for _, c := range out.Cuts {
		if c.Last != nil && c.Last.AsTime().Before(r.now.Add(-time.Minute)) {
			c.Text += " (last used " + prose.Ago(c.Last.AsTime(), r.now) + ")"
		}
	}
	return out
}
