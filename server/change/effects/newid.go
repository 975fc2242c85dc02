package effects

import (
	"slices"
	"strings"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/view"
)

// This file refuses to give workloads one ID in place of another, if a deny would stop applying to them.

// judgeNewID judges the replacement of old by e. Either may be nil.
//
// Files identify an entry by its ID and selectors, so editing either creates one entry and prunes another, and nothing
// says which two belong together. So e is compared with every entry that leaves and may have a workload in common
// with it.
func (p *plan) judgeNewID(old, e *identity.Entry) {
	if e == nil {
		return
	}
	if old != nil && old.SPIFFEID != e.SPIFFEID && !old.Expired(p.now) {
		p.refuseEscape(warning.IDChanged, old, e)
	}
	if !p.whole || e.Expired(p.now) || (old != nil && givesTheSame(old, e)) {
		return
	}

	for _, o := range p.leavingEntries().near(e) {
		both, ok := commonWorkloads(o, e)
		if !ok || o.ID == e.ID || p.gives(p.view.Before.MatchUpTo(both, maxMatched), e) {
			continue
		}
		if p.gives(p.view.MatchUpTo(both, maxMatched), o) {
			continue
		}

		// The two entries may have nothing to do with each other, and copying the denies would then lock e out.
		if escaped := p.escapedDenies(&identity.Entry{SPIFFEID: o.SPIFFEID, Selectors: both}, e); escaped.any() {
			p.Refuse(warning.IDChanged, "workloads with %s would get %s in place of %s, so these deny intentions and "+
				"policies would no longer apply to them: %s. If there are such workloads, deny the same for the new "+
				"ID first. Otherwise, apply the files without this entry first",
				api.SelectorsToWire(both), e.SPIFFEID, o.SPIFFEID, escaped.String())
			return
		}
	}
}

func givesTheSame(a, b *identity.Entry) bool {
	return a.SPIFFEID == b.SPIFFEID && slices.Equal(a.Selectors, b.Selectors)
}

// gives reports whether one of the entries gives the ID of e to the same kind of workload.
func (p *plan) gives(entries []*identity.Entry, e *identity.Entry) bool {
	return slices.ContainsFunc(entries, func(o *identity.Entry) bool {
		return o.SPIFFEID == e.SPIFFEID && !o.Expired(p.now) && !(o.ProcessesOnly() && namesPods(e))
	})
}

// commonWorkloads returns the selectors of the workloads that match both entries, or false if there can be none.
func commonWorkloads(a, b *identity.Entry) ([]identity.Selector, bool) {
	if a.NamesProvider() != b.NamesProvider() || (a.ProcessesOnly() && namesPods(b)) ||
		(b.ProcessesOnly() && namesPods(a)) {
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

// leaving holds the stored entries that the view deletes or moves, and whose IDs are named by a deny.
type leaving struct {
	all     []*identity.Entry
	having  map[identity.Selector][]*identity.Entry
	lacking map[string][]*identity.Entry // by slot, filled on first use
}

func (p *plan) leavingEntries() *leaving {
	if p.leaving != nil {
		return p.leaving
	}

	l := &leaving{having: map[identity.Selector][]*identity.Entry{}, lacking: map[string][]*identity.Entry{}}
	for _, c := range p.view.Changes {
		old, next, _ := view.As[identity.Entry](c)
		if old == nil || old.Expired(p.now) || (next != nil && givesTheSame(old, next)) || !p.isSingledOut(old) {
			continue
		}
		l.all = append(l.all, old)
		for _, s := range old.Selectors {
			l.having[s] = append(l.having[s], old)
		}
	}
	p.leaving = l
	return l
}

// isSingledOut reports whether a deny may apply to the IDs of an entry, but not to all others.
func (p *plan) isSingledOut(e *identity.Entry) bool {
	unrelated := &identity.Entry{SPIFFEID: p.cfg.TrustDomain.IDString() + "/countersign/unrelated"} // a reserved path
	escaped := p.escapedDenies(e, unrelated)
	return escaped.any()
}

// near returns the entries that may have a workload in common with e, and some others. Files can replace thousands of
// entries, so it leaves out those that e's most telling selector rules out.
func (l *leaving) near(e *identity.Entry) []*identity.Entry {
	same, open := l.all, []*identity.Entry(nil)
	for _, s := range e.Selectors {
		one := slotOrClaim(s)
		if one == "" {
			continue
		}
		lacking, known := l.lacking[one]
		if !known {
			lacking = slices.DeleteFunc(slices.Clone(l.all), func(o *identity.Entry) bool {
				return slices.ContainsFunc(o.Selectors, func(x identity.Selector) bool { return slotOrClaim(x) == one })
			})
			l.lacking[one] = lacking
		}
		if len(l.having[s])+len(lacking) < len(same)+len(open) {
			same, open = l.having[s], lacking
		}
	}
	return slices.Concat(same, open)
}
