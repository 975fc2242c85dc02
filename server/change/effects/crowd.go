package effects

import (
	"cmp"
	"slices"
	"sort"
	"strings"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

// maxMatched bounds the search for entries that match the same workloads. It leaves room for expired ones.
const maxMatched = 2 * rpc.MaxIdentities

// sharing returns the other entries that match all of e's workloads. If there are more than a workload can use, it
// returns only some.
func (p *plan) sharing(e *identity.Entry) []*identity.Entry {
	if !slices.Equal(p.matchedBy, e.Selectors) {
		p.matchedBy, p.matched = e.Selectors, p.view.MatchUpTo(e.Selectors, maxMatched)
	}
	return slices.DeleteFunc(slices.Clone(p.matched), func(o *identity.Entry) bool {
		return o.ID == e.ID || o.Expired(p.now) || o.ProcessesOnly() && !e.ProcessesOnly()
	})
}

// surplus returns the entries that give e's workloads nothing, because too many older ones match them. It may miss some
// of a very large crowd.
func (p *plan) surplus(e *identity.Entry) []*identity.Entry {
	crowd := p.sharing(e)
	if len(crowd) < rpc.MaxIdentities-1 {
		return nil
	}
	// The search has them oldest first, but it may have ended before e.
	older := func(o *identity.Entry) bool {
		return e.CreatedAt.IsZero() || !o.CreatedAt.IsZero() && cmp.Or(o.CreatedAt.Compare(e.CreatedAt),
			strings.Compare(o.ID, e.ID)) < 0
	}
	if at := slices.IndexFunc(p.matched, func(o *identity.Entry) bool { return o.ID == e.ID }); at >= 0 {
		older = func(o *identity.Entry) bool { return slices.Contains(p.matched[:at], o) }
	}
	rank := sort.Search(len(crowd), func(i int) bool { return !older(crowd[i]) })
	crowd = slices.Insert(crowd, rank, e)
	fit := rpc.MaxIdentities
	if slices.ContainsFunc(crowd[:fit], func(o *identity.Entry) bool { return o.KeepDefault != "" }) {
		fit--
	}
	return crowd[fit:]
}

// examineCrowd warns if an entry's workloads match more entries than they can get identities from, and names those that
// lose.
func (p *plan) examineCrowd(e *identity.Entry) {
	const crowded = "this entry's workloads would have more than %d identities, so %s. Delete entries, or narrow " +
		"their selectors"
	var names []string
	for _, o := range p.surplus(e) {
		switch {
		case o == e:
			p.warn(NoEffect, warning.TooManyIdentities, crowded, rpc.MaxIdentities,
				"this entry is ignored for them (the oldest entries are used)")
			return
		case p.surplusNamed != nil && (p.surplusNamed[o.ID] || slices.Equal(o.Selectors, e.Selectors)):
			// It has a finding already, or gets its own.
		case p.maySee(o.SPIFFEID):
			names = append(names, o.ID+" ("+o.SPIFFEID+")")
		default:
			names = append(names, o.ID)
		}
		if p.surplusNamed != nil {
			p.surplusNamed[o.ID] = true
		}
	}
	if len(names) > 0 {
		p.warn(NoEffect, warning.TooManyIdentities, crowded, rpc.MaxIdentities,
			"the newer entry "+Some(names)+" is ignored for them")
	}
}
