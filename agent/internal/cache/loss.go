package cache

import (
	"slices"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// A workload that loses some of its SVIDs keeps the others, and needs no member for that. Thousands of pods can thus
// lose an identity at once without a TokenReview for each. The agent reports what is left, and the member puts the
// workload in line if it has any other reason to renew.

// DropEnded handles a member's report that some SVIDs of these workloads had ended at revision. It returns the handles
// that it has dealt with. The others are for EntriesChanged.
func (c *Cache) DropEnded(losses []*nodev1.Changed_Loss, revision uint64) (done []uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, loss := range losses {
		ended := func(s identity.X509SVID) bool { return slices.Contains(loss.GetEntries(), s.EntryID) }
		w := c.byHandle[loss.GetHandle()]
		if w == nil || revision < w.revisionOfRights() || len(loss.GetEntries()) == 0 || !w.keepsChoices(ended) {
			continue
		}

		done = append(done, w.handle)
		w.notices++
		w.ended = revision
		if !slices.ContainsFunc(w.watchedSVIDs(), ended) {
			continue
		}

		c.endJWTs(w, ended)
		c.dropSVIDs(w, ended)
		c.watch(w)
		c.markUnsaved(w.key)
	}
	return done
}

// keepsChoices reports whether no program would choose another identity in place of an ended SVID. Most take the first
// SVID, and others the first with a certain hint. A hint that is left without an SVID selects nothing.
func (w *Workload) keepsChoices(ended func(identity.X509SVID) bool) bool {
	for _, s := range w.svids {
		sameHint := func(other identity.X509SVID) bool { return other.Hint == s.Hint }
		takesOver := s.Hint != "" && !ended(s) && ended(w.svids[slices.IndexFunc(w.svids, sameHint)])
		if takesOver {
			return false
		}
	}
	return len(w.svids) > 0 && !ended(w.svids[0])
}

// dropSVIDs takes the ended SVIDs from a workload. The others may still be kept at its next request.
func (c *Cache) dropSVIDs(w *Workload, ended func(identity.X509SVID) bool) {
	var fingerprints []uint64
	for i, fingerprint := range w.fingerprints {
		if !ended(w.svids[i]) {
			fingerprints = append(fingerprints, fingerprint)
		}
	}
	watched := slices.DeleteFunc(slices.Clone(w.watchedSVIDs()), ended)

	c.keepOnly(w, slices.DeleteFunc(slices.Clone(w.svids), ended))
	w.fingerprints = fingerprints
	if len(watched) > len(w.svids) {
		w.beforeExpiry = watched
		w.edits++ // the notice may have replaced a harmless one, which ends the JWT-SVIDs of an expired SVID's entry
	}
}

// keepOnly reduces a workload's SVIDs to rest, and tells its streams.
func (c *Cache) keepOnly(w *Workload, rest []identity.X509SVID) {
	w.siblings = append(w.siblings, siblingsOf(w.svids, rest)...)
	c.replace(w, rest)
	w.update = nil
	c.wakeStreams(w)
}

// endJWTs ends the JWT-SVIDs that were requested so far by the entries of the ended SVIDs. They stay ended if such an
// entry comes back, because it may give another ID by then. The caller has advanced w.notices.
func (c *Cache) endJWTs(w *Workload, ended func(identity.X509SVID) bool) {
	for _, s := range w.watchedSVIDs() {
		if !ended(s) {
			continue
		}
		if w.lostAt == nil {
			w.lostAt = map[string]uint64{}
		}
		w.lostAt[s.EntryID] = w.notices
	}

	if len(w.lostAt) > maxLostEntries {
		c.newEpoch(w)
	}
}

// maxLostEntries bounds Workload.lostAt: with more, all of the workload's JWT-SVIDs end.
const maxLostEntries = 256

// NoticesOf returns a number that grows whenever the agent learns that the workload's entries have changed. Read it
// before a request, to find out afterwards whether a notice has overtaken the response.
func (c *Cache) NoticesOf(w *Workload) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return w.notices
}

// LostSince reports whether the workload has lost its SVID by an entry since NoticesOf returned notices. The answer
// holds only within an epoch.
func (c *Cache) LostSince(w *Workload, entry string, notices uint64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return w.lostAt[entry] > notices
}
