package cache

import (
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// A member whose clock is ahead signs SVIDs that have not started yet, and peers reject those. A routine renewal
// therefore keeps the current SVIDs, and asks again when the new ones start. If that answer is early too, the workload
// gets the first one, which is valid by then. So renewals go on without a gap even if no member ever does better.

// lastRenewal is how long before their expiry SVIDs are replaced even by ones that have not started.
const lastRenewal = 2 * time.Second

// retryEarly is the pause between attempts to replace an SVID that has not started.
const retryEarly = time.Second

// Starts returns when the last of the SVIDs becomes valid.
func (r *Result) Starts() (t time.Time) {
	for i := range r.SVIDs {
		if from := r.SVIDs[i].NotBefore; from.After(t) {
			t = from
		}
	}
	return t
}

// SameEntries reports whether two lists of SVIDs come from the same versions of the same entries.
func SameEntries(a, b []identity.X509SVID) bool {
	return slices.EqualFunc(a, b, func(x, y identity.X509SVID) bool {
		return x.EntryID == y.EntryID && x.EntryRevision == y.EntryRevision && x.ID == y.ID
	})
}

// deferEarly returns the response to apply in place of res, or nil if the workload keeps its SVIDs for now. It never
// keeps them after a revocation, a taint or a change of names or rights. The caller holds mu.
func (c *Cache) deferEarly(w *Workload, res *Result, now time.Time) *Result {
	routine := w.live(now) && !w.distrusted && sameRights(w.svids, res.SVIDs)
	if !routine || !res.Starts().After(now) {
		return res
	}
	if w.early != nil && c.stillUsable(w.early, res, now) {
		res = w.early
	}
	at := times.Earlier(res.Starts(), w.expires().Add(-lastRenewal))
	if !at.After(now) {
		return res
	}
	w.early, w.renewAt, w.late = new(*res), at, nil // a copy, because res would keep its whole batch in memory
	c.schedule(w, at)
	return nil
}

// stillUsable reports whether a deferred response can stand in for the newest one. No rotation has counted its SVIDs,
// so they must be under the authority that signs now.
func (c *Cache) stillUsable(deferred, newest *Result, now time.Time) bool {
	if deferred.Kept > 0 || !SameEntries(deferred.SVIDs, newest.SVIDs) {
		return false
	}
	return deferred.Starts().Before(newest.Starts()) && !c.anyRevoked(deferred.SVIDs, now) &&
		slices.EqualFunc(deferred.SVIDs, newest.SVIDs, func(old, fresh identity.X509SVID) bool {
			return old.Authority == fresh.Authority && now.Before(old.NotAfter)
		})
}
