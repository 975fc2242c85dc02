package push

import (
	"maps"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
)

// Apply passes on changes of the state, which must be visible to matching already.
func (h *hub) Apply(changes []identity.Change) {
	concerned, everybody, ofPolicies := map[*watch]struct{}{}, false, false
	h.mu.Lock()
	if slices.ContainsFunc(changes, func(c identity.Change) bool { return c.Reset || c.KubeCluster != "" }) {
		h.outdatePods()
	}
	for _, c := range changes {
		if c.Reset || c.Bundle || c.Members || c.Level {
			for s := range h.sessions {
				s.refresh(c.Reset || c.Bundle, c.Reset || c.Members || c.Level)
			}
		}
		for s := range h.federating[c.Federation] {
			s.refresh(true, false)
		}
		ofPolicies = ofPolicies || c.SecretPolicy != ""
		switch {
		case c.Reset:
			everybody = true
		case c.AgentGone && c.Agent != nil:
			for _, s := range slices.Clone(h.byAgent[c.Agent.ID]) {
				s.end(authn.GoneError(c.Agent))
				h.removeLocked(s)
			}
		case c.KubeCluster != "":
			h.collectWatches([]identity.Selector{identity.Selector("k8s:cluster:" + c.KubeCluster)}, concerned)
		case c.Provider != "":
			h.collectWatches([]identity.Selector{identity.Selector("idp:name:" + c.Provider)}, concerned)
		case c.OldEntry != nil || c.NewEntry != nil:
			everybody = everybody || reservationOf(c.OldEntry) != reservationOf(c.NewEntry)
			if c.OldEntry != nil && c.NewEntry != nil {
				h.countEdit()
			}
			if c.OldEntry != nil {
				for w := range h.holders[c.OldEntry.ID].all() {
					concerned[w] = struct{}{}
				}
				h.collectProvisional(c.OldEntry, concerned)
				h.collectWithheld(c.OldEntry, concerned)
			}
			if c.NewEntry != nil {
				h.collectWatches(identity.WithoutFacts(c.NewEntry.Selectors), concerned)
				h.collectWithheld(c.NewEntry, concerned)
			}
		}
	}
	if ofPolicies { // a policy may now deny an ID that was harmless to add
		for w := range h.gaining.all() {
			concerned[w] = struct{}{}
		}
	}
	if everybody {
		for s := range h.sessions {
			for _, w := range s.watches {
				concerned[w] = struct{}{}
			}
		}
	}
	h.mu.Unlock()
	h.recheck(slices.Collect(maps.Keys(concerned)))
}

// collectProvisional adds the workloads that may have kept their SVIDs because of an entry that they do not hold.
func (h *hub) collectProvisional(e *identity.Entry, into map[*watch]struct{}) {
	if h.provisional.len() == 0 {
		return
	}

	matched := map[*watch]struct{}{}
	h.collectWatches(identity.WithoutFacts(e.Selectors), matched)
	for w := range matched {
		if h.provisional.has(w) {
			into[w] = struct{}{}
		}
	}
}

// collectWithheld adds the pods from which a withdrawn entry may keep the default ID. They do not hold that entry.
func (h *hub) collectWithheld(e *identity.Entry, into map[*watch]struct{}) {
	if i := slices.Index(e.Selectors, identity.Withdrawn); i >= 0 {
		h.collectWatches(identity.WithoutFacts(slices.Concat(e.Selectors[:i], e.Selectors[i+1:])), into)
	}
}

// reservation is an entry's claim to its ID. No template and no entry with less power gives the ID of an admin or a
// downstream cluster, so a change of it can concern workloads with any selectors.
type reservation struct {
	id         string
	role       identity.AdminRole
	downstream bool
	until      int64
}

func reservationOf(e *identity.Entry) reservation {
	if e == nil || !e.Powerful() {
		return reservation{}
	}
	return reservation{e.SPIFFEID, e.Power(), e.Downstream, e.ExpiresAt.Unix()}
}

// collectWatches adds the workloads that have all of the selectors to into, starting from the rarest.
func (h *hub) collectWatches(sel []identity.Selector, into map[*watch]struct{}) {
	var rarest *posting
	all := make([]*posting, len(sel))
	for i, x := range sel {
		if all[i] = h.postings[x]; all[i] == nil {
			return
		}
		if rarest == nil || all[i].watches.len() < rarest.watches.len() {
			rarest = all[i]
		}
	}
	if rarest == nil {
		return
	}
	for w := range rarest.watches.all() {
		if !slices.ContainsFunc(all, func(p *posting) bool { return !p.watches.has(w) }) {
			into[w] = struct{}{}
		}
	}
}
