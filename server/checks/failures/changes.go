package failures

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/checks/recentuse"
)

const (
	// maxChanges is how many changes of entries and intentions a member remembers, and besides those how many new
	// entries.
	maxChanges = 4096
	// replaceTime is the longest time between a deletion and a creation that together are an edit. That is how apply
	// edits a record without a name.
	replaceTime = time.Minute
)

// changeKind says what has happened before a use began to fail.
type changeKind int

const (
	noChange changeKind = iota // none is known
	edited
	expired
	renamed   // an entry's edit has given the caller another SPIFFE ID
	otherPort // the calls used to go to another port
	unchanged // the entry is as it was, so the workload's selectors have changed
	dropped   // a secret's new version has pushed out the oldest
	removed   // the record was gone when this member started, and no member knows of its deletion

	deleted
	denied
	revoked
	stopped // no proxy of the destination is running, and none has crashed
)

// isDeliberate reports whether failures are the purpose of such a change. An edit or an expiry may have that purpose
// too, but it is also how access is lost by mistake.
func (k changeKind) isDeliberate() bool { return k >= deleted }

// change is what came before the failures. At most one of its records is set.
type change struct {
	kind changeKind
	at   time.Time // zero: unknown

	record    string              // the record's kind and name, as in "intention web-to-api"
	intention *identity.Intention // as it is now, or as it was last
	entry     *identity.Entry     // likewise
	policy    string              // a key
}

// changeLog holds the latest changes of entries and intentions since this member's start, the oldest first.
type changeLog struct {
	mu      sync.Mutex
	all     []*loggedChange
	renames map[string]*loggedChange // those of all that gave an entry another SPIFFE ID, by the new one
	created []createdEntry           // these are not in all
}

// loggedChange has the records of an identity.Change.
type loggedChange struct {
	OldEntry, NewEntry         *identity.Entry
	OldIntention, NewIntention *identity.Intention
	at                         time.Time
}

// createdEntry is enough to recognize a deleted entry's successor. Most changes create an entry, and holding those
// entries whole would take megabytes.
type createdEntry struct {
	id, spiffeID string
	revision     uint64
	at           time.Time
}

// Apply remembers the changes that may explain a later failure.
func (f *Failing) Apply(changes []identity.Change) {
	l := &f.changes
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, c := range changes {
		if c.OldEntry == nil && c.NewEntry == nil && c.OldIntention == nil && c.NewIntention == nil {
			continue
		}

		if e := c.NewEntry; e != nil && c.OldEntry == nil {
			l.created = append(l.created, createdEntry{e.ID, e.SPIFFEID, e.Revision, f.cfg.Now()})
			l.created = l.created[max(0, len(l.created)-maxChanges):]
			continue
		}

		logged := &loggedChange{c.OldEntry, c.NewEntry, c.OldIntention, c.NewIntention, f.cfg.Now()}
		l.all = append(l.all, logged)
		if c.OldEntry != nil && c.NewEntry != nil && c.OldEntry.SPIFFEID != c.NewEntry.SPIFFEID {
			if l.renames == nil {
				l.renames = map[string]*loggedChange{}
			}
			l.renames[c.NewEntry.SPIFFEID] = logged
		}

		if len(l.all) > maxChanges {
			oldest := l.all[0]
			if oldest.NewEntry != nil && l.renames[oldest.NewEntry.SPIFFEID] == oldest {
				delete(l.renames, oldest.NewEntry.SPIFFEID)
			}
			l.all = l.all[1:]
		}
	}
}

// renaming returns the edit of an entry that gave it this SPIFFE ID, or nil.
func (l *changeLog) renaming(id string) *loggedChange {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.renames[id]
}

// latest returns the latest change that matches, or nil.
func (l *changeLog) latest(matches func(*loggedChange) bool) *loggedChange {
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, c := range slices.Backward(l.all) {
		if matches(c) {
			return c
		}
	}
	return nil
}

// successor returns the ID of the latest entry that was created to replace one that was deleted at that time.
func (l *changeLog) successor(old *identity.Entry, deletedAt time.Time) (id string, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, c := range slices.Backward(l.created) {
		if c.revision > old.Revision && c.spiffeID == old.SPIFFEID && c.at.Sub(deletedAt).Abs() <= replaceTime {
			return c.id, true
		}
	}
	return "", false
}

// timeOf returns the zero time for a change that is not known.
func timeOf(c *loggedChange) time.Time {
	if c == nil {
		return time.Time{}
	}
	return c.at
}

// changeBefore compares the record that allowed the last success with what has become of it.
func (f *Failing) changeBefore(h *harm, e *evidence) change {
	ids := append(strings.Fields(h.use.By), h.use.Of, h.success.ID)
	if f.isBlocked(ids...) || (h.isCall() && isRevocation(h.reason)) {
		return change{kind: revoked}
	}

	if h.use.Kind != recentuse.Identity && h.hasWorked() && !slices.Contains(ids, h.precedent.By) {
		for _, id := range strings.Fields(h.use.By) {
			if c := f.changes.renaming(id); c != nil && h.reason != intention.ReasonDenied {
				return change{kind: renamed, at: c.at, record: "entry " + c.NewEntry.ID, entry: c.NewEntry}
			}
		}
	}

	switch h.use.Kind {
	case recentuse.Identity:
		return f.changeOfIdentity(h)
	case recentuse.Secret:
		return f.changeOfSecret(h)
	}
	return f.changeOfCall(h, e)
}

// findDeletions asks the members about the records that were gone when this member started. An expiry leaves no trace
// but the missing record, whereas a deletion is in the audit log of the member that made it.
func (f *Failing) findDeletions(ctx context.Context, all []*harm) {
	all = slices.DeleteFunc(slices.Clone(all), func(h *harm) bool { return h.change.kind != removed })
	for batch := range slices.Chunk(all, batchSize) {
		var uses []*memberv1.Use
		for _, h := range batch {
			uses = append(uses, useToWire(recentuse.Use{Kind: recentuse.Deletion, Of: h.success.Grant}))
		}

		answers, times := &evidence{}, map[string]time.Time{}
		f.askAll(ctx, answers, uses, func(o *memberv1.Outcome) {
			if at := successFromWire(o.Success).Allowed; !at.IsZero() {
				times[o.Use.GetOf()] = at
			}
		})

		for _, h := range batch {
			at, isKnown := times[h.success.Grant]
			if isKnown || len(answers.gaps) > 0 { // the member that cannot tell may be the one that has deleted it
				h.change.kind, h.change.at = deleted, at
			}
		}
	}
}

// deletion returns the change that deleted the entry or intention with this ID before its expiry, or nil.
func (l *changeLog) deletion(id string) *loggedChange {
	return l.latest(func(c *loggedChange) bool {
		if old := c.OldEntry; old != nil && c.NewEntry == nil {
			return old.ID == id && !old.Expired(c.at)
		}
		old := c.OldIntention
		return old != nil && c.NewIntention == nil && old.ID == id && !old.Expired(c.at)
	})
}

// isRevocation recognizes the reasons of proxies. They are in signed audit logs, so they cannot change.
func isRevocation(reason string) bool {
	reason = strings.TrimPrefix(reason, identity.FailedHandshake+": ")
	return reason == "the peer's SVID is revoked" || reason == "the peer's authority is revoked"
}

func (f *Failing) changeOfCall(h *harm, e *evidence) change {
	switch {
	case !h.hasWorked() && h.reason != intention.ReasonDenied:
		return change{}
	case h.cause == causeOtherID:
		if c := f.changes.renaming(h.otherID); c != nil && c.OldEntry.SPIFFEID == h.use.Of {
			return change{kind: edited, at: c.at, record: "entry " + c.NewEntry.ID, entry: c.NewEntry}
		}
		if h.precedent.Of == h.use.Of && !e.running[h.use.Of] && f.isRetired(h.use.Of) {
			return change{kind: stopped} // and another service has its address
		}
		return change{}
	case h.cause == causeUnreachable || h.cause == causeHandshake:
		if !e.running[h.use.Of] {
			return change{kind: stopped}
		}
		return change{}
	case h.cause != causeDenied:
		return change{}
	}

	switch h.reason {
	case intention.ReasonDenied:
		deny, _ := f.cfg.State.Intention(h.rule)
		return change{kind: denied, record: "intention " + h.rule, intention: deny, at: f.timeOfIntention(h.rule)}
	case intention.ReasonNoRule, intention.ReasonNotHTTP, mesh.ReasonNotListed:
		if h.precedent.Kind == recentuse.Pair {
			return change{kind: otherPort}
		}
		return f.changeOfIntention(h.success.Grant)
	}
	return change{}
}

// isRetired reports whether an entry for the SPIFFE ID has been deleted.
func (f *Failing) isRetired(id string) bool {
	return f.changes.latest(func(c *loggedChange) bool {
		return c.OldEntry != nil && c.NewEntry == nil && c.OldEntry.SPIFFEID == id
	}) != nil
}

func (f *Failing) timeOfIntention(id string) time.Time {
	return timeOf(f.changes.latest(func(c *loggedChange) bool {
		return c.NewIntention != nil && c.NewIntention.ID == id
	}))
}

// changeOfIntention takes the ID of an allow that no longer allows the call.
func (f *Failing) changeOfIntention(id string) change {
	if id == "" || id == identity.Folded {
		return change{}
	}

	out := change{kind: deleted, record: "intention " + id}
	if current, ok := f.cfg.State.Intention(id); ok {
		out.kind, out.at, out.intention = edited, f.timeOfIntention(id), current
		if current.Expired(f.cfg.Now()) {
			out.kind, out.at = expired, current.ExpiresAt
		}
		return out
	}

	removal := f.changes.latest(func(c *loggedChange) bool { return c.OldIntention != nil && c.OldIntention.ID == id })
	if removal == nil {
		out.kind = removed
		return out
	}
	old := removal.OldIntention
	out.at, out.intention = removal.at, old
	if old.Expired(removal.at) {
		out.kind, out.at = expired, old.ExpiresAt
		return out
	}

	successor := f.changes.latest(func(c *loggedChange) bool {
		next := c.NewIntention
		return c.OldIntention == nil && next != nil && next.ID != id && c.at.Sub(removal.at).Abs() <= replaceTime &&
			next.Revision > old.Revision && next.Action == old.Action && next.From == old.From && next.To == old.To
	})
	if successor != nil {
		if current, ok := f.cfg.State.Intention(successor.NewIntention.ID); ok {
			out.kind, out.intention = edited, current
		}
	}
	return out
}

func (f *Failing) changeOfIdentity(h *harm) change {
	id := h.success.Grant
	if (&identity.Entry{ID: id}).IsDefault() { // it is no stored entry
		return change{}
	}

	last := f.changes.latest(func(c *loggedChange) bool { return c.OldEntry != nil && c.OldEntry.ID == id })
	out := change{kind: deleted, at: timeOf(last), record: "entry " + id}
	if current, ok := f.cfg.State.Entry(id); ok {
		out.kind, out.entry = edited, current
		switch {
		case current.Expired(f.cfg.Now()):
			out.kind, out.at = expired, current.ExpiresAt
		case current.Revision == h.success.GrantRevision && h.cause == causeNoEntry:
			out.kind, out.at = unchanged, time.Time{}
		case current.Revision == h.success.GrantRevision:
			return change{}
		}
		return out
	}

	if last == nil {
		out.kind = removed
		return out
	}
	old := last.OldEntry
	out.entry = old
	if old.Expired(last.at) {
		out.kind, out.at = expired, old.ExpiresAt
		return out
	}

	if successor, ok := f.changes.successor(old, last.at); ok {
		if current, ok := f.cfg.State.Entry(successor); ok {
			out.kind, out.entry = edited, current
		}
	}
	return out
}

func (f *Failing) changeOfSecret(h *harm) change {
	name := h.use.Of
	if d := f.cfg.State.DecideSecret(strings.Fields(h.use.By), name, secret.Read); !d.Allowed {
		if d.Policy != nil && d.Policy.Deny {
			return change{kind: denied, record: "the secret policy " + quote(d.Policy.Key()), policy: d.Policy.Key()}
		}

		key := h.success.Grant
		if key == "" { // only rereads are known, which name no policy
			return change{kind: deleted, record: "the secret policy that allowed it"}
		}
		out := change{kind: deleted, record: "the secret policy " + quote(key), policy: key}
		if _, ok := f.cfg.State.SecretPolicy(policyOf(key)); ok {
			out.kind = edited
		}
		return out
	}

	if h.cause != causeMissing {
		return change{}
	}
	if stored, err := f.cfg.State.Secret(name); err == nil && !secret.Reserved(name) {
		newest := stored.Newest()
		if newest.Expired(f.cfg.Now()) {
			return change{kind: expired, at: newest.ExpiresAt, record: "the secret's newest version"}
		}

		// The newest version can be read, so the workload asks for an earlier one.
		for _, v := range stored.Versions {
			if v.Expired(f.cfg.Now()) && v.ExpiresAt.After(h.workedAt) {
				return change{kind: expired, at: v.ExpiresAt, record: "an earlier version of the secret"}
			}
		}
		if len(stored.Versions) == secret.MaxVersions && newest.CreatedAt.After(h.workedAt) {
			return change{kind: dropped}
		}
	}
	return change{kind: deleted, record: "the secret, or the version that the workload asks for,"}
}
