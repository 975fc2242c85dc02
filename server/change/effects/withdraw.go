package effects

import (
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/view"
)

// WithdrawalAdds says how a workload could gain access if a team takes an entry from it, or returns "". The denials of
// the entry's ID end with it, and another ID may take its place. In doubt there is a gain. The text names no record,
// because the team may not see those. It reads all entries, so it is only for rare calls.
// blocked says whether an ID of the entry is blocked.
func WithdrawalAdds(before view.State, team *identity.Scope, e *identity.Entry, d scope.Defaults,
	blocked bool) string {
	lost, own := scope.PatternOf(e), scope.Set{team}
	if policySinglesOut(before, true, lost, identity.Pattern(d.TrustDomain.IDString()+"/*")) {
		return "a secret policy denies access to the entry's ID"
	}
	// The team can put any of its IDs in the place of another's, in this change or the next.
	escapes := func(id identity.Pattern) bool { return ruleSinglesOut(before, identity.Deny, lost, id) }
	if own.OwnerOfIDs(e) == nil && slices.ContainsFunc(team.IDs, escapes) {
		return "an intention denies calls for the entry's ID, but not for the scope's IDs"
	}
	for _, other := range append(d.Entries(e), successors(before, e)...) {
		id := scope.PatternOf(other)
		// A default ID goes only to the entry's pods in one Kubernetes cluster, which may not be the team's.
		affected := e.Selectors
		if other.IsDefault() {
			affected = other.Selectors
		}
		ourWorkloads := slices.ContainsFunc(team.Alternatives(), func(sel []identity.Selector) bool {
			return !disjoint(sel, affected)
		})
		isNew := other.IsDefault() && e.KeepDefault == "" && other.SPIFFEID != e.SPIFFEID
		switch {
		case escapes(id):
			return "an intention denies calls for the entry's ID, but not for the ID that would replace it"
		case own.HasWorkload(affected) && own.HasID(string(id)): // the team may give that ID anyway
		case isNew && ourWorkloads:
			return "the entry's pods would get a default ID outside the scope"
		case isNew && blocked:
			return "the entry's ID is blocked, and its pods would get a default ID instead"
		case ruleSinglesOut(before, identity.Allow, id, lost), isNew && policySinglesOut(before, false, id, lost):
			return "the ID that would replace the entry's ID has more access"
		}
	}
	return ""
}

// successors returns the entries that could give the default ID of e's workloads after it.
func successors(state view.State, e *identity.Entry) (found []*identity.Entry) {
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Entry
		page, after = state.Entries(after, 10_000)
		for _, o := range page {
			ranksLower := keepsFirst(e) || !o.CreatedAt.Before(e.CreatedAt)
			if o.ID != e.ID && ranksLower && mayShareWorkload(e, o) {
				found = append(found, o)
			}
		}
	}
	return found
}

func mayShareWorkload(a, b *identity.Entry) bool {
	podAndProcess := (namesPods(a) && b.ProcessesOnly()) || (namesPods(b) && a.ProcessesOnly())
	return !podAndProcess && a.NamesProvider() == b.NamesProvider() && !disjoint(a.Selectors, b.Selectors)
}

// disjoint reports whether no workload can have the selectors of both lists.
func disjoint(a, b []identity.Selector) bool {
	return slices.ContainsFunc(a, func(x identity.Selector) bool {
		only := slot(x)
		return only != "" && slices.ContainsFunc(b, func(y identity.Selector) bool { return x != y && slot(y) == only })
	})
}

// policySinglesOut reports whether a denial, or an allowance, may apply to one of the IDs and not to all the others.
func policySinglesOut(state view.State, deny bool, ids, others identity.Pattern) bool {
	all, complete := state.SecretPoliciesOverlapping(secret.Root, ids, maxCompared)
	return !complete || slices.ContainsFunc(all, func(p *secret.Policy) bool {
		return p.Deny == deny && !p.ID.Matches(string(others))
	})
}

// ruleSinglesOut is policySinglesOut for the sources and destinations of intentions.
func ruleSinglesOut(state view.State, action identity.Action, ids, others identity.Pattern) bool {
	from, allFrom := state.IntentionsOverlapping(ids, "*", maxCompared)
	to, allTo := state.IntentionsOverlapping("*", ids, maxCompared)
	spares := func(r *identity.Intention, end identity.Pattern) bool {
		return r.Action == action && !r.Shadow && !end.Matches(string(others))
	}
	return !allFrom || !allTo ||
		slices.ContainsFunc(from, func(r *identity.Intention) bool { return spares(r, r.From) }) ||
		slices.ContainsFunc(to, func(r *identity.Intention) bool { return spares(r, r.To) })
}
