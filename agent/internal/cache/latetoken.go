package cache

import (
	"crypto/sha256"
	"errors"
	"time"

	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// This file handles pod tokens that fail only the time check. All tokens of a node expire while its API server or
// kubelet is down, and one member's clock may be wrong. Neither may end a live SVID.

// ReadTokenEvery is how often a pod's token is read again after it was refused.
const ReadTokenEvery = 5 * time.Second

// lateToken is a pod token that was refused only because it has expired or is not valid yet.
type lateToken struct {
	sum     [sha256.Size]byte
	retryAt time.Time // when it may be shown again
	why     string
}

// keepsIdentity reports whether the workload keeps its identity despite err. It does if the error is transient, or if
// it has an SVID and only its token's time is wrong.
func (w *Workload) keepsIdentity(err error) bool {
	return fault.Transient(err) || len(w.svids) > 0 && errors.Is(err, identity.ErrWrongTime)
}

// awaitToken schedules a retry for a workload whose token failed only the time check. A new token is tried as soon as
// it appears. The caller holds mu.
func (c *Cache) awaitToken(w *Workload, res *Result, now time.Time) {
	if !errors.Is(res.Err, identity.ErrWrongTime) {
		return
	}
	w.late = &lateToken{sum: res.TokenHash, why: res.Err.Error(), retryAt: c.retryAt(w, now)}
	w.keepNone()
	w.renewAt = w.late.retryAt // until then callers are served from the cache
	c.schedule(w, times.Earlier(w.late.retryAt, now.Add(ReadTokenEvery)))
}

// countLate counts workloads with such a token, and says what is wrong with one. The caller holds mu.
func (c *Cache) countLate() (n int, why string) {
	for _, w := range c.byKey {
		if w.late != nil {
			n, why = n+1, w.late.why
		}
	}
	return n, why
}

// AwaitsNewToken reports whether the workload still has the refused token, and its retry is not due yet.
func (c *Cache) AwaitsNewToken(w *Workload, token []byte, now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w.late == nil || w.late.sum != sha256.Sum256(token) || !now.Before(w.late.retryAt) {
		return false
	}
	c.schedule(w, times.Earlier(w.late.retryAt, now.Add(ReadTokenEvery)))
	return true
}

// LateTokens returns how many workloads cannot be renewed because of their tokens' dates, and one of the refusals.
func (c *Cache) LateTokens() (n int, why string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.countLate()
}
