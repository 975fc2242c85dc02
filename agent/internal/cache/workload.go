package cache

import (
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"time"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// Workload is one caller that has an identity or a pending request. Its exported fields never change, and Cache.mu
// guards the others. The contents of the slices are immutable and shared with their recipients.
type Workload struct {
	Caller    string // attestor.Workload.Key
	key       string // see Key
	handle    uint64 // the name that members know it by; never used twice
	svids     []identity.X509SVID
	facts     []revocation.SVID // of svids; nil until a revocation has needed them
	selectors Selectors         // as the member accepted them
	weight    int               // its share of Cache.load; 0: it is not watched
	reported  int               // the weight that the member was last told of
	update    *identity.Update
	renewAt   time.Time
	// changedAt is when a member reported that the entries changed; zero once a response has followed. A response
	// counts only if it was decided at minRevision or later.
	changedAt   time.Time
	minRevision uint64
	ended       uint64   // the revision at which it lost an entry, which an older response would restore
	Refusal     *Refusal // instead of an identity; never changed
	epoch       uint64   // of the JWTs that belong to it; replaced on a change
	streams     []*Stream
	delivered   bool // a caller has received svids; requests for JWT-SVIDs do not count
	persisted   bool // it was restored, or Snapshot has returned it
	flight      *Flight
	late        *lateToken // refused when the workload was to be renewed; nil: none was
	gone        error      // why it was dropped; it is in no map then
	due         time.Time  // of its next timer
	index       int        // in the heap; -1: not there

	edit  *harmlessEdit // nil: none is pending
	edits uint64        // see EditsOf

	notices uint64            // see NoticesOf
	lostAt  map[string]uint64 // by entry ID: the value of notices when it was last lost; see endJWTs

	// beforeExpiry is svids as it was before some of them expired; nil: none has. The member goes on watching all their
	// entries, and is told which have expired. It would take a missing one for an identity that the workload has just
	// gained.
	beforeExpiry []identity.X509SVID

	queued  bool // Run has it waiting for a worker, or a worker is collecting its evidence
	unasked bool // no request has begun since it was last due

	distrusted bool    // svids must be replaced, so the next renewal is not routine
	early      *Result // a response whose SVIDs had not started; see early.go

	fingerprints []uint64 // of svids; nil: none may be kept. See keep.go
	// siblings are ended SVIDs whose key may still be in svids. If one is revoked, that key must be replaced.
	siblings []revocation.SVID
}

// Key returns the key under which an identity is cached: the workload and, for a pod, the token that a member
// accepted. The agent cannot verify tokens, and a plain process may be able to name its cgroup after a pod. A caller
// that looks like a pod but presents a different token must neither get the pod's identity nor end it by being refused.
// It therefore counts as another workload until a member confirms it.
//
// A volume's key omits the token, because only its pod can reach the socket and only the kubelet supplies the token.
// Its cached identity is thus served even without a token, as after a restart of the agent. A new request needs one.
func Key(who string, token []byte) string {
	if len(token) == 0 || attestor.IsVolume(who) {
		return who
	}
	h := sha256.Sum256(token)
	return who + tokenMark + hex.EncodeToString(h[:16])
}

// tokenMark is in no attestor.Workload.Key.
const tokenMark = "#"

// live reports whether the workload has SVIDs that may be handed out.
func (w *Workload) live(now time.Time) bool {
	return len(w.svids) > 0 && w.changedAt.IsZero() && now.Before(w.expires())
}

// holdsEntry reports whether the workload has an SVID by the entry.
func (w *Workload) holdsEntry(id string) bool {
	return slices.ContainsFunc(w.svids, func(s identity.X509SVID) bool { return s.EntryID == id })
}

// expires is when the first of its SVIDs ends.
func (w *Workload) expires() time.Time {
	var t time.Time
	for i := range w.svids {
		if n := w.svids[i].NotAfter; t.IsZero() || n.Before(t) {
			t = n
		}
	}
	return t
}
