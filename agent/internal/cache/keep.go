package cache

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// When its entries change, a workload keeps the SVIDs that the member would sign the same again. The others get a new
// key, so no key is certified twice or gains a name. Keeping does not move the workload's next renewal, which replaces
// all. So does every other reason to ask again, by calling keepNone.

var errNotKept = fmt.Errorf("%w: the workload's SVIDs became outdated while the agent was updating them. Request the "+
	"SVIDs again",
	identity.ErrUnavailable)

// Held are the SVIDs that a request offers to keep. The zero value has none.
type Held struct {
	SVIDs        []identity.X509SVID
	Fingerprints []uint64 // the member's, for each of SVIDs
}

// Find returns the SVID with the fingerprint, or nil.
func (h Held) Find(fingerprint uint64) *identity.X509SVID {
	if i := slices.Index(h.Fingerprints, fingerprint); i >= 0 {
		return &h.SVIDs[i]
	}
	return nil
}

// held returns what a new request may offer.
func (w *Workload) held(now time.Time) Held {
	changed := !w.changedAt.IsZero() || w.edit != nil
	if w.fingerprints == nil || !changed || !now.Before(w.renewAt) {
		return Held{}
	}
	return Held{SVIDs: w.svids, Fingerprints: w.fingerprints}
}

// keepNone makes the next response replace all of the workload's SVIDs. That also holds for a request under way.
func (w *Workload) keepNone() { w.fingerprints = nil }

// noteEnded remembers the SVIDs that a response ends while it keeps their key. Call it before they are replaced.
func (w *Workload) noteEnded(res *Result) {
	if res.Kept == 0 {
		w.siblings = nil
		return
	}
	w.siblings = append(w.siblings, siblingsOf(w.svids, res.SVIDs)...)
}

// siblingsOf returns the SVIDs that have ended between before and after, although their key is still in use.
func siblingsOf(before, after []identity.X509SVID) (siblings []revocation.SVID) {
	for i, was := range before {
		sameKey := func(s identity.X509SVID) bool { return bytes.Equal(s.Key, was.Key) }
		sameLeaf := func(s identity.X509SVID) bool { return bytes.Equal(s.Chain[0], was.Chain[0]) }
		if !slices.ContainsFunc(after, sameLeaf) && slices.ContainsFunc(after, sameKey) {
			siblings = append(siblings, factsOf(before[i:i+1])...)
		}
	}
	return siblings
}

// maxSiblings bounds Workload.siblings: with more, the next change replaces all SVIDs.
const maxSiblings = 256

// noteFingerprints makes the SVIDs of a response ones that may be kept.
func (w *Workload) noteFingerprints(res *Result) {
	if res.LeftOut == nil && len(w.siblings) <= maxSiblings && !slices.Contains(res.Fingerprints, 0) {
		w.fingerprints = res.Fingerprints
	}
}
