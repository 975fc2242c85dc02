package push

import (
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/identities/entrydigest"
)

// assess looks up a workload's entries and returns the verdict on it. It also updates the workload's federations, and
// schedules another check for when an entry expires. The caller holds mu.
func (h *hub) assess(w *watch) verdict {
	sel := w.selectors()
	h.blocked.set(w, h.hasBlockedID(sel))

	entries, decided := h.matching(sel)
	if !decided {
		h.provisional.add(w)
		h.gaining.remove(w)
		return h.assessHeld(w, sel)
	}

	c := w.against(sel, entries)
	v := compare(c, h.policiesOf)

	h.provisional.set(w, !v.strict && v.priority >= prompt)
	h.gaining.set(w, !v.strict && c.gains())
	h.federate(w, entries)
	h.scheduleExpiries(w, entries)
	return v
}

// assessHeld is for a workload whose matching entries are unknown, as a pod's may be while the API server is down.
// The pod keeps an SVID if some labels could still grant it.
func (h *hub) assessHeld(w *watch, sel []identity.Selector) verdict {
	if len(w.held) == 0 {
		return verdict{}
	}

	// A pod usually gets all that it holds from the same entries, so the many others need not be read.
	entries, decided := h.grantable(sel, w.entryIDs())
	c := w.against(sel, entries)
	if !decided {
		c = h.againstStored(w, sel)
	} else if !c.judgeHeld().harmless() {
		if all, decided := h.grantable(sel, nil); decided {
			c = w.against(sel, all)
		}
	}

	v := c.judgeHeld()
	if !decided && !v.harmless() { // other SVIDs, such as the default, may have ended with that entry
		v.strict = true
	}

	used := c.usedEntries()
	h.federate(w, used)
	h.scheduleExpiries(w, used)
	if v.priority == minor { // the renewal would need the labels too, and their arrival causes another comparison
		return verdict{}
	}
	return v
}

// against sets what a workload holds against some entries. It first notes the digest of each entry that is still at the
// held revision, so that a later edit can be judged even if the agent has not reported one.
func (w *watch) against(sel []identity.Selector, entries []*identity.Entry) *comparison {
	for i := range w.held {
		x := &w.held[i]
		if x.digest.Known() {
			continue
		}
		if own := entryByID(entries, x.id); own != nil && own.Revision == x.revision {
			x.digest = entrydigest.Of(own)
		}
	}

	c := &comparison{sel: sel, held: w.held, entries: entries}
	w.noteIDs(c)
	return c
}

// noteIDs remembers which SPIFFE IDs the SVIDs have, because a digest does not show that once the entry is gone. The
// first SVID needs none, because its loss is always strict.
func (w *watch) noteIDs(c *comparison) {
	for i := 1; i < len(w.held); i++ {
		x := &w.held[i]
		if own := entryByID(c.entries, x.id); x.idSum == 0 && own != nil && c.gives(own, x) {
			x.idSum = c.sumOfID(own)
		}
	}
}

// againstStored is the last resort if the issuer cannot say what it might grant. It shows only that a held entry was
// deleted or edited, and leaves out a default entry, which is not stored.
func (h *hub) againstStored(w *watch, sel []identity.Selector) *comparison {
	stored := watch{held: slices.DeleteFunc(slices.Clone(w.held), held.isDefault)}
	var entries []*identity.Entry
	for _, x := range stored.held {
		if e, ok := h.entry(x.id); ok {
			entries = append(entries, e)
		}
	}
	return stored.against(sel, entries)
}
