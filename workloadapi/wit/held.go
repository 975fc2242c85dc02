package wit

import (
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/times"
)

// tokens are the result of one request. They do not change.
type tokens struct {
	svids       []identity.WITSVID
	authorities []string  // the IDs of the JWT authorities that signed
	expires     time.Time // of the first to expire
	// beside are the X.509-SVIDs that the workload had then. Whoever stole one of them may have the tokens' key too.
	beside []revocation.SVID
}

// held is the state of one workload's tokens.
type held struct {
	changed retry.Broadcast // a request has ended

	mu      sync.Mutex
	tokens  tokens
	renewAt time.Time
	hurried bool      // renewAt takes a taint into account
	pause   time.Time // no request begins before it
	busy    bool      // a request is under way
	err     error     // of the last request
	backoff retry.Backoff
}

// view tells a stream what to do now.
type view struct {
	svids     []identity.WITSVID // empty: none may be served
	due, busy bool               // a request should begin, or is under way
	err       error              // why there is nothing to serve or to wait for
	next      time.Time          // when to look again
}

func (v *view) wakeBy(t time.Time) {
	v.next = times.Earlier(v.next, t)
}

// look judges the tokens by the newest bundle. Those of a revoked key or workload are never served. Those of a tainted
// key are replaced within the taint's spread.
func (h *held) look(u *identity.Update, revoked *revocation.Set, now time.Time) view {
	h.mu.Lock()
	defer h.mu.Unlock()
	bundle := u.Bundles[u.SVIDs[0].ID.TrustDomain()]
	usable := now.Before(h.tokens.expires) &&
		!slices.ContainsFunc(h.tokens.beside, func(v revocation.SVID) bool { return revoked.Covers(&v, now) != nil })
	for _, id := range h.tokens.authorities {
		usable = usable && bundle.JWT[id] != nil
		for _, e := range bundle.Ending {
			if e.ID == id && e.Tainted && !h.hurried {
				h.hurried = true
				if at := now.Add(retry.Jitter(max(e.Spread/2, minPause))); at.Before(h.renewAt) {
					h.renewAt = at
				}
			}
		}
	}
	if h.pause.Sub(now) > maxPause { // the clock was set back
		h.pause = now
	}
	v := view{busy: h.busy, next: now.Add(identity.MaxJWTTL)}
	at := h.pause
	if usable {
		v.svids = h.tokens.svids
		v.wakeBy(h.tokens.expires)
		at = times.Later(at, h.renewAt)
	}
	switch {
	case h.busy:
	case !now.Before(at):
		v.due = true
	case !usable && h.err != nil:
		v.err = h.err
	default:
		v.wakeBy(at)
	}
	return v
}

// begin reports whether the caller is the one to make a request.
func (h *held) begin(now time.Time) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.busy || now.Before(h.pause) {
		return false
	}
	h.busy = true
	return true
}

// finish records a request's result, and reports whether it is the first of a series of failures.
func (h *held) finish(got tokens, err error, now time.Time) (first bool) {
	defer h.changed.Notify()
	h.mu.Lock()
	defer h.mu.Unlock()
	first = err != nil && h.err == nil
	h.busy, h.err = false, err
	if err != nil {
		h.pause = now.Add(h.backoff.Next())
		return first
	}
	h.backoff.Reset()
	life := got.expires.Sub(now)
	h.tokens, h.hurried, h.pause = got, false, now.Add(minPause)
	h.renewAt = now.Add(life*2/5 + retry.Jitter(life/10))
	return false
}
