package push

import (
	"hash/crc32"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/identities/entrydigest"
)

// This file asks whether a workload would still get what it holds: the same IDs, names and rights, from whichever
// entry. If so, the change is harmless, and the agent serves the old SVIDs until it has new ones. If that is true of
// all but some SVIDs that have ended, the agent drops only those. Any other change is strict: the agent withholds all
// SVIDs of the workload until a member confirms them, which no member can do during an outage.
//
// The verdict depends only on the agent's report and the present state. So every member reaches the same one, also
// after a restart. The one exception is in mayRegain, and errs towards a strict verdict.

// maxPolicies bounds the secret policies that are read for one added ID. With more, the ID counts as denied.
const maxPolicies = 1000

// comparison sets what one workload holds against some entries. Both are in the order of their SVIDs. Its methods
// change neither.
type comparison struct {
	sel     []identity.Selector
	held    []held
	entries []*identity.Entry

	equivalents map[*identity.Entry][]entrydigest.Digest // filled on demand
}

// compare returns the verdict on a workload, given all the entries that match it now. It is a pure function.
func compare(c *comparison, policiesOf func(id string) ([]*secret.Policy, bool)) verdict {
	v, gains := c.judgeHeld(), c.gains()
	switch {
	case len(c.held) == 0 && gains:
		return verdict{priority: pressing, strict: true}
	case v.strict, !gains && v.priority != immediate:
		return v
	case !c.keepsChoices(), c.gainsDenial(policiesOf), c.mayRegain(v.ended):
		return v.and(verdict{priority: routine, strict: true})
	}
	return v.and(verdict{priority: prompt})
}

// judgeHeld finds what has become of the held SVIDs, and ignores added ones.
func (c *comparison) judgeHeld() (v verdict) {
	for i := range c.held {
		x := &c.held[i]
		one := c.judge(x)
		switch {
		case one.harmless():
		case x.expired: // the agent no longer serves it, but may have JWT-SVIDs of its entry
			one = verdict{priority: immediate}
		case i == 0: // programs would take the next SVID, and so change their identity
			one.strict = true
		}
		v = v.and(one)
	}
	return v
}

func (c *comparison) judge(x *held) verdict {
	own := entryByID(c.entries, x.id)
	switch {
	case own == nil:
	case own.Revision == x.revision:
		return verdict{}
	case !x.digest.Known():
		return verdict{priority: routine, strict: true}
	case x.digest != entrydigest.Of(own):
	case own.IsDefault(): // its Kubernetes cluster was edited, and may now reject the pod's token
		return verdict{priority: prompt}
	default:
		return verdict{priority: minor}
	}

	switch {
	case c.sourceOf(x) != nil: // members may reject the SVID, because its entry is gone or has another template
		return verdict{priority: immediate}
	case own != nil:
		return verdict{priority: pressing, strict: true}
	}
	return verdict{priority: immediate, ended: []string{x.id}}
}

func entryByID(entries []*identity.Entry, id string) *identity.Entry {
	for _, e := range entries {
		if e.ID == id {
			return e
		}
	}
	return nil
}

// sourceOf returns an entry that gives the same as a held SVID, if possible its own. It returns nil if there is none.
func (c *comparison) sourceOf(x *held) *identity.Entry {
	if own := entryByID(c.entries, x.id); own != nil && c.gives(own, x) {
		return own
	}
	for _, e := range c.entries {
		if c.gives(e, x) {
			return e
		}
	}
	return nil
}

// gives reports whether an entry gives the workload the same ID, names and rights as a held SVID.
func (c *comparison) gives(e *identity.Entry, x *held) bool {
	switch {
	case !x.digest.Known():
		return false
	case e.ID == x.id && (e.Revision == x.revision || entrydigest.Of(e) == x.digest):
		return true
	case e.Powerful(): // the privileges of an SVID end with its own entry
		return false
	}

	if c.equivalents == nil {
		c.equivalents = map[*identity.Entry][]entrydigest.Digest{}
	}
	if _, known := c.equivalents[e]; !known {
		c.equivalents[e] = entrydigest.Equivalents(e, c.sel, c.keepDefaultsLike(e))
	}
	return slices.Contains(c.equivalents[e], x.digest)
}

// keepDefaultsLike returns the values of KeepDefault that an entry may have had instead of its own. That field is no
// part of the entry's SVID. It adds or moves the default SVID, which the comparison sees for itself. But if the entry
// asks for a first SVID that is missing, the comparison cannot see what the edit means.
func (c *comparison) keepDefaultsLike(e *identity.Entry) []string {
	lacksFirst := e.KeepDefault == identity.DefaultFirst && !slices.ContainsFunc(c.entries, (*identity.Entry).IsDefault)
	if lacksFirst || identity.KubeClusterOf(c.sel) == "" {
		return []string{e.KeepDefault}
	}
	return []string{"", identity.DefaultFirst, identity.DefaultLast}
}

// gains reports whether the workload may get an identity that it has not had.
func (c *comparison) gains() bool { return slices.ContainsFunc(c.entries, c.isNew) }

// isNew reports whether an entry may give an identity that the workload has not had.
func (c *comparison) isNew(e *identity.Entry) bool {
	for i := range c.held {
		if x := &c.held[i]; x.id == e.ID {
			return x.expired && !c.gives(e, x)
		}
	}
	return true
}

// mayRegain reports whether an added entry may give the SPIFFE ID of an ended SVID, with other names or rights. That is
// as strict as an edit, because programs would lack the ID between the drop and the renewal. A member that has never
// seen the ended SVID's entry cannot rule it out.
func (c *comparison) mayRegain(ended []string) bool {
	for _, x := range c.held {
		mayGiveID := func(e *identity.Entry) bool { return c.isNew(e) && (x.idSum == 0 || x.idSum == c.sumOfID(e)) }
		if slices.Contains(ended, x.id) && slices.ContainsFunc(c.entries, mayGiveID) {
			return true
		}
	}
	return false
}

// sumOfID returns a checksum of the SPIFFE ID that an entry gives. A collision only makes a verdict strict.
func (c *comparison) sumOfID(e *identity.Entry) uint32 {
	return crc32.ChecksumIEEE([]byte(entrydigest.RenderID(e, c.sel)))
}

// usedEntries returns the entries that are held, or stand in for a held one. An entry may be among them twice.
func (c *comparison) usedEntries() (used []*identity.Entry) {
	for i := range c.held {
		own, source := entryByID(c.entries, c.held[i].id), c.sourceOf(&c.held[i])
		if own != nil {
			used = append(used, own)
		}
		if source != nil && source != own {
			used = append(used, source)
		}
	}
	return used
}

// keepsChoices reports whether programs would go on choosing the same identities. Most take the first SVID, and others
// the first with a certain hint.
func (c *comparison) keepsChoices() bool {
	if len(c.entries) == 0 || !c.gives(c.entries[0], &c.held[0]) {
		return false
	}

	var seen []string
	for i := range c.held {
		x := &c.held[i]
		source := c.sourceOf(x)
		if source == nil || source.Hint == "" || slices.Contains(seen, source.Hint) {
			continue
		}

		first := slices.IndexFunc(c.entries, func(e *identity.Entry) bool { return e.Hint == source.Hint })
		if c.gives(c.entries[first], x) {
			seen = append(seen, source.Hint)
		} else if !x.expired {
			return false
		}
	}
	return true
}

// gainsDenial reports whether a secret policy denies an added ID, and none that the workload had before. A denial of
// one ID counts for the whole workload, so the agent must then stop serving the secrets that it has cached.
func (c *comparison) gainsDenial(policiesOf func(id string) ([]*secret.Policy, bool)) bool {
	for _, e := range c.entries {
		if !c.isNew(e) {
			continue
		}

		id := entrydigest.RenderID(e, c.sel)
		policies, complete := policiesOf(id)
		if !complete || slices.ContainsFunc(policies, c.isNewDenial) {
			return true
		}
	}
	return false
}

func (c *comparison) isNewDenial(p *secret.Policy) bool {
	if !p.Deny {
		return false
	}
	for i := range c.held {
		if source := c.sourceOf(&c.held[i]); source != nil && p.ID.Matches(entrydigest.RenderID(source, c.sel)) {
			return false
		}
	}
	return true
}
