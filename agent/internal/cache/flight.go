package cache

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/agent/batching"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/trace"
)

// ErrOvertaken is the reason for discarding a response if a notice of a change has arrived since its request began.
var ErrOvertaken = fmt.Errorf("%w: the workload's registration entries changed during the request. Try again",
	identity.ErrUnavailable)

// Flight is one pending request to a member, shared by all its waiters.
type Flight struct {
	Held Held // never changed
	Done chan struct{}
	Err  error // set before done is closed
	// Span is that of the request, for the other waiters to link to. It is set before done is closed.
	Span    *trace.Span
	Renewal *trace.Span // ends with the flight
	// Outdated says that the response was discarded because it predates a change, and that a caller should ask
	// again at once. It is set before done is closed.
	Outdated bool

	notices uint64 // Workload.notices when the flight began
}

// Result is a member's verified answer for one workload: its SVIDs, or err.
type Result struct {
	SVIDs     []identity.X509SVID
	Selectors Selectors // that the member accepted
	Revision  uint64
	Err       error
	TokenHash [sha256.Size]byte // the hash of the token in the request
	LeftOut   error             // set by FinishFlight: why the workload does not get all of the SVIDs

	// Notices is Cache.NoticesOf from just before the request was sent. A flight may wait long in a queue, and a notice
	// that comes meanwhile does not overtake its response.
	Notices uint64

	Fingerprints []uint64 // of each of SVIDs
	Kept         int      // how many of SVIDs are from Flight.Held
}

func (w *Workload) beginFlight(now time.Time) (f *Flight, mine bool) {
	if w.flight == nil {
		w.flight, mine = &Flight{Held: w.held(now), Done: make(chan struct{}), notices: w.notices}, true
		w.unasked = false
	}
	return w.flight, mine
}

// BeginRenewal starts a flight for a renewal. It returns nil if one is pending or the workload is gone.
func (c *Cache) BeginRenewal(w *Workload) *Flight {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w.gone != nil || w.flight != nil {
		return nil
	}
	f, _ := w.beginFlight(c.cfg.Clock.Now())
	return f
}

// FinishFlight applies the response to a flight. key is the cache key for the evidence that was sent.
func (c *Cache) FinishFlight(w *Workload, f *Flight, key string, res *Result, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	w.flight = nil
	switch {
	case w.gone != nil:
		f.Err = w.gone
	case res.Revision != 0 && res.Revision < w.knownRevision() && (res.Err == nil || !fault.Transient(res.Err)):
		// The response predates a reported change, or comes from a lagging member, so it may be out of date.
		f.Err = fmt.Errorf("%w: the workload's registration entries have changed, and the member that answered has "+
			"not caught up yet. Try again",
			identity.ErrUnavailable)
		f.Outdated = len(w.svids) > 0
		c.askLater(w, f.Err, now)
	case res.Err == nil && max(f.notices, res.Notices) != w.notices:
		// A pod's labels change without a revision, so only the order shows that this response may restore what the
		// notice has taken. A refusal restores nothing, and is applied in any order.
		f.Err, f.Outdated = ErrOvertaken, true
		c.schedule(w, now)
	case res.Err == nil && res.Kept > 0 && w.fingerprints == nil: // keepNone came after the request
		f.Err = errNotKept
		c.schedule(w, now)
	case res.Err == nil && c.anyRevoked(res.SVIDs, now):
		f.Err = errStillRevoked
		c.askLater(w, f.Err, now)
	case res.Err == nil && !c.cutToFit(w, res):
		c.counters.Failed++
		f.Err = c.errFull()
		c.drop(w, f.Err)
	case res.Err == nil:
		c.counters.X509Issued += uint64(len(res.SVIDs) - res.Kept)
		if res = c.deferEarly(w, res, now); res == nil {
			break
		}
		if len(w.svids) > 0 {
			c.counters.Renewed++
		}
		c.rename(w, key)
		if lost(w.svids, res.SVIDs) {
			w.ended = max(w.ended, cmp.Or(w.minRevision, res.Revision))
		}
		c.noteUnreported(w, res, now)
		w.noteEnded(res)
		c.replace(w, res.SVIDs)
		w.noteFingerprints(res)
		w.selectors, w.update, w.late, w.edit = res.Selectors, nil, nil, nil
		w.changedAt, w.minRevision, w.distrusted = time.Time{}, 0, false
		earliest, within := batching.AroundHalfLife(now, w.expires())
		if res.Kept == 0 || earliest.Add(within).Before(w.renewAt) {
			w.renewAt = c.slots.Book(now, earliest, within)
		}
		if slices.ContainsFunc(w.svids, func(s identity.X509SVID) bool { return c.uses.ending[s.Authority].Tainted }) {
			w.renewAt = now.Add(clock.RetryTainted) // the member that answered does not know yet
			w.keepNone()
			w.distrusted = true
		}
		c.schedule(w, w.renewAt)
		c.wakeStreams(w)
		c.watch(w)
		c.markUnsaved(w.key)
	case !w.keepsIdentity(res.Err):
		c.counters.Denied++
		f.Err = fault.Denied(res.Err)
		decided := !errors.Is(res.Err, identity.ErrWrongTime) // otherwise the next token may come any moment
		if decided {
			f.Err = errcode.Mark(f.Err, errcode.ErrDecided)
		}
		c.drop(w, f.Err)
		c.recordEnd(key, res.Revision)
		if decided {
			c.refuse(key, res.Selectors, f.Err, now)
		}
	case len(w.svids) == 0:
		c.counters.Failed++
		f.Err = fault.Unavailable(res.Err)
		c.drop(w, f.Err)
	default:
		c.counters.RenewalFailed++
		f.Err = fault.Unavailable(res.Err)
		c.schedule(w, c.retryAt(w, now))
		c.awaitToken(w, res, now)
	}
	close(f.Done)
}

// askLater discards a response. A workload without SVIDs is dropped, and its next caller makes a new request.
func (c *Cache) askLater(w *Workload, why error, now time.Time) {
	if len(w.svids) == 0 {
		c.drop(w, why)
	} else {
		c.schedule(w, c.retryAt(w, now))
	}
}

// rename moves a workload to a new key after the kubelet replaced its token and a member accepted the new one.
func (c *Cache) rename(w *Workload, key string) {
	// another caller used the new token first: both entries stay until one ends
	if w.key == key || c.byKey[key] != nil {
		return
	}
	delete(c.byKey, w.key)
	c.dropSnapshot(w)
	w.key = key
	c.byKey[key] = w
}

// retryAt returns when to repeat an unanswered request.
func (c *Cache) retryAt(w *Workload, now time.Time) time.Time {
	if !w.changedAt.IsZero() {
		return now.Add(ChangedRetry)
	}
	// Peers reject an SVID that has not started, so its distant expiry is no reason to wait. One that starts much later
	// is left to ReplaceDistrusted at the next connection, because quick retries could then go on for hours.
	startsSoon := func(s identity.X509SVID) bool { return s.NotBefore.After(now) && !clock.InFuture(s.NotBefore, now) }
	if slices.ContainsFunc(w.svids, startsSoon) {
		return now.Add(retryEarly)
	}

	wait := clock.RetryIn(now, w.expires())
	if w.edit != nil { // the waits begin short and double, because an outage may last as long as the SVID
		wait = min(wait, max(ChangedRetry, now.Sub(w.edit.at).Abs()))
	}
	return now.Add(wait)
}
