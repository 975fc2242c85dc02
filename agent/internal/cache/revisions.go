package cache

import (
	"slices"

	"countersign.io/countersign/identity"
)

// maxTombstones bounds Cache.tombstones.
const maxTombstones = 4096

// knownRevision returns the newest revision known to affect the workload. A response decided at an older one is out of
// date.
func (w *Workload) knownRevision() uint64 {
	if w.edit != nil {
		return max(w.revisionOfRights(), w.edit.revision)
	}
	return w.revisionOfRights()
}

// revisionOfRights is knownRevision without a pending harmless edit. That edit must not make the agent ignore a
// withdrawal that another member reports at an earlier revision.
func (w *Workload) revisionOfRights() uint64 {
	r := max(w.minRevision, w.ended)
	for i := range w.svids {
		r = max(r, w.svids[i].EntryRevision)
	}
	return r
}

// lost reports whether now lacks an entry that before had.
func lost(before, now []identity.X509SVID) bool {
	return slices.ContainsFunc(before, func(was identity.X509SVID) bool {
		return !slices.ContainsFunc(now, func(is identity.X509SVID) bool { return is.EntryID == was.EntryID })
	})
}

// KnownRevisionOf returns the newest revision known to affect the workload.
func (c *Cache) KnownRevisionOf(w *Workload) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return w.knownRevision()
}

// ResetRevisions continues at a lower revision. A newer entry is not part of this history, so it gets revision 0, which
// no entry has. The member then reports a change, even after a restart of the agent.
func (c *Cache) ResetRevisions(revision uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	clear(c.tombstones)
	for _, w := range c.byKey {
		if w.beforeExpiry != nil { // its file names those entries too
			c.markUnsaved(w.key)
		}
		w.minRevision, w.ended, w.beforeExpiry = 0, 0, nil
		if w.edit != nil {
			w.edit.revision = 0
		}
		w.keepNone()
		if w.knownRevision() <= revision {
			continue
		}
		w.svids = slices.Clone(w.svids)
		for i := range w.svids {
			if w.svids[i].EntryRevision > revision {
				w.svids[i].EntryRevision, w.svids[i].EntryDigest = 0, nil
			}
		}
		c.markUnsaved(w.key)
	}
}

// recordEnd records the revision at which a workload lost its identity, for its next request.
func (c *Cache) recordEnd(key string, revision uint64) {
	if revision == 0 {
		return
	}
	if len(c.tombstones) >= maxTombstones {
		clear(c.tombstones)
	}
	c.tombstones[key] = max(c.tombstones[key], revision)
}
