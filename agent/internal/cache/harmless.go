package cache

import (
	"bytes"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// An edit is harmless if the workload would still get the IDs, names and rights that it holds, for example with another
// lifetime, from another entry, or beside an added identity. Only a member judges that. The workload renews at once,
// and is served what it holds until that succeeds or the SVIDs expire. Nothing here touches the grace period of another
// change, so a harmless edit can neither cancel nor extend one.

// harmlessEdit is the latest such edit that a workload's SVIDs do not reflect yet.
type harmlessEdit struct {
	at       time.Time // when a member reported it
	revision uint64    // a response counts only if it was decided at this revision or later
}

// EntriesEdited handles a member's report that these workloads' entries had a harmless edit at revision.
func (c *Cache) EntriesEdited(handles []uint64, revision uint64, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, h := range handles {
		w := c.byHandle[h]
		if w == nil || revision < w.knownRevision() {
			continue
		}

		w.edit = &harmlessEdit{at: now, revision: revision}
		w.edits++
		w.notices++
		c.schedule(w, now)

		// The member tells only some hundred workloads at a time, so one that will not ask must give up its place.
		if len(w.streams) == 0 && w.flight == nil {
			c.deferred[h] = struct{}{}
			c.watchWake.Notify()
		}
	}
}

// noteUnreported outdates the workload's JWT-SVIDs if a response has overtaken the report of a change. That report will
// never come, because the member finds the new SVIDs up to date.
func (c *Cache) noteUnreported(w *Workload, res *Result, now time.Time) {
	if !w.live(now) {
		return
	}

	ended := func(was identity.X509SVID) bool {
		return !slices.ContainsFunc(res.SVIDs, func(is identity.X509SVID) bool { return is.EntryID == was.EntryID })
	}
	had := w.watchedSVIDs()
	if slices.ContainsFunc(had, ended) && w.keepsChoices(ended) {
		w.notices++
		c.endJWTs(w, ended)
		had = slices.DeleteFunc(slices.Clone(had), ended)
	}

	switch {
	case !stillGives(had, res.SVIDs):
		c.newEpoch(w)
	case w.edit == nil && !SameEntries(had, res.SVIDs):
		w.edits++
	}
}

// EditsOf returns a number that changes with each harmless edit of the workload's entries.
func (c *Cache) EditsOf(w *Workload) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return w.edits
}

// HoldsEntry reports whether the workload has an X.509-SVID by the entry. A member says that an edit is harmless with
// only those in mind.
func (c *Cache) HoldsEntry(w *Workload, id string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return w.holdsEntry(id)
}

// AwaitsEntry reports whether a pending edit has yet to bring the workload an X.509-SVID by one of the entries. If that
// entry were deleted meanwhile, no member would report it.
func (c *Cache) AwaitsEntry(w *Workload, ids []string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return w.edit != nil && slices.ContainsFunc(ids, func(id string) bool { return !w.holdsEntry(id) })
}

// needsRenewal reports whether a caller should make the agent ask for newer SVIDs. After a late token or an early
// response, renewAt already says when that is worth another try.
func (w *Workload) needsRenewal(now time.Time) bool {
	postponed := w.late != nil || w.early != nil
	return !now.Before(w.renewAt) || (w.edit != nil && !postponed)
}

// stillGives reports whether the new SVIDs continue all of the old ones, of which there must be one at least. Added
// identities may stand anywhere, unless programs would then choose another SVID as the first, or by a hint.
func stillGives(had, now []identity.X509SVID) bool {
	if len(now) == 0 || !continues(had[0], now[0]) {
		return false
	}

	next := 0 // in had
	for i := range now {
		hasHint := func(s identity.X509SVID) bool { return s.Hint == now[i].Hint }
		switch {
		case next < len(had) && continues(had[next], now[i]):
			next++
		case now[i].Hint != "" && !slices.ContainsFunc(had[:next], hasHint) && slices.ContainsFunc(had[next:], hasHint):
			return false
		}
	}
	return next == len(had)
}

// sameRights is like SameEntries, but allows for harmless edits.
func sameRights(a, b []identity.X509SVID) bool { return slices.EqualFunc(a, b, continues) }

// continues reports whether two SVIDs are by the same entry, which has had at most harmless edits between them.
func continues(x, y identity.X509SVID) bool {
	sameDigest := len(x.EntryDigest) > 0 && bytes.Equal(x.EntryDigest, y.EntryDigest)
	return x.EntryID == y.EntryID && x.ID == y.ID && (x.EntryRevision == y.EntryRevision || sameDigest)
}

// EntryVersion names one revision of an entry.
type EntryVersion struct {
	ID       string
	Revision uint64
}

// VersionOf returns the entry that an SVID was issued by.
func VersionOf(s *identity.X509SVID) EntryVersion { return EntryVersion{s.EntryID, s.EntryRevision} }

// EntryDigests returns the known digests of the entries that the cached SVIDs were issued by.
func (c *Cache) EntryDigests() map[EntryVersion][]byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	digests := map[EntryVersion][]byte{}
	for _, w := range c.byKey {
		svids := w.watchedSVIDs()
		for i := range svids {
			if s := &svids[i]; len(s.EntryDigest) > 0 {
				digests[VersionOf(s)] = s.EntryDigest
			}
		}
	}
	return digests
}
