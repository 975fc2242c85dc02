package agent

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// This file handles pod tokens that fail only the time check. All tokens of a node expire while its API server or
// kubelet is down, and one member's clock may be wrong. Neither may end a live SVID.

const (
	// readTokenEvery is how often a pod's token is read again after it was refused.
	readTokenEvery = 5 * time.Second
	// sameTimeFor is how long the agent stops asking other members after they agreed with the first.
	sameTimeFor = time.Minute
)

// errMemberClock ends the session with a member whose clock disagrees with the others.
var errMemberClock = fmt.Errorf(
	"%w: another member takes a token that this one takes for expired, or not valid yet: one of their clocks is wrong",
	identity.ErrUnavailable)

// lateTokens holds the state that all such tokens share.
type lateTokens struct {
	sameTime atomic.Pointer[time.Time] // askOtherMembers does nothing until then; nil: no pause
	logged   atomic.Bool               // the log reports that tokens are being refused
}

// lateToken is one that was refused for the time alone.
type lateToken struct {
	sum [sha256.Size]byte
	ask time.Time // when it may be shown again
	why string
}

// inTime reports whether a token is valid by this node's clock.
func inTime(token []byte, now time.Time) bool {
	c, err := attestor.ReadClaims(token)
	return err == nil && !now.Before(c.ValidFrom) && now.Before(c.ExpiresAt)
}

// askOtherMembers retries a token that one member refused for its time, although it is valid by this node's clock. ask
// reports whether another member accepts it, and the agent then leaves the first member. An error of ask means that the
// member did not answer.
func (a *Agent) askOtherMembers(ctx context.Context, first *session,
	ask func(context.Context, *session) (otherwise bool, err error)) {
	if until := a.late.sameTime.Load(); until != nil && time.Now().Before(*until) {
		return
	}
	tries := 0
	for _, addr := range a.addresses() {
		if addr == first.addr || tries == callTries-1 || ctx.Err() != nil {
			continue
		}
		tries++
		otherwise, err := a.askAt(ctx, addr, ask)
		if err != nil {
			a.log.Warn("could not ask another member whether a pod's token is good", "member", addr, "error", err)
		}
		if otherwise {
			a.link.fail(first, errMemberClock)
			return
		}
	}
	until := time.Now().Add(sameTimeFor)
	a.late.sameTime.Store(&until)
}

// askAt asks one member beside the connected one.
func (a *Agent) askAt(ctx context.Context, addr string,
	ask func(context.Context, *session) (bool, error)) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	verify, show := a.contacts(a.own.Load())
	conn, err := a.dial(addr, clientTLS(verify, show, nil), attemptTimeout, nil)
	if err != nil {
		return false, err
	}
	defer conn.Close()
	s := &session{addr: addr, conn: conn}
	s.lags.Store(true) // until it has shown that it does not
	return ask(ctx, s)
}

// issueElsewhere replaces refusals caused by a member's clock with the responses of other members.
func (a *Agent) issueElsewhere(ctx context.Context, first *session, batch []*issueRequest, results []issued) {
	var again []*issueRequest
	var at []int
	for i, r := range batch {
		if errors.Is(results[i].err, identity.ErrWrongTime) && inTime(r.evidence.Token, wall()) {
			again, at = append(again, r), append(at, i)
		}
	}
	if len(again) == 0 {
		return
	}
	a.askOtherMembers(ctx, first, func(ctx context.Context, s *session) (otherwise bool, err error) {
		got, err := a.issueAt(ctx, s, again)
		for i := range got {
			if got[i].err == nil {
				results[at[i]], otherwise = got[i], true
			}
		}
		return otherwise, err
	})
}

// keepsIdentity reports whether the workload keeps its identity despite err. It does if the error is transient, or if
// it has an SVID and only its token's time is wrong.
func (w *workload) keepsIdentity(err error) bool {
	return transient(err) || len(w.svids) > 0 && errors.Is(err, identity.ErrWrongTime)
}

// logLateTokens logs once when pods' tokens start to block renewals, and once when that ends.
func (a *Agent) logLateTokens(err error) {
	if !errors.Is(err, identity.ErrWrongTime) && !a.late.logged.Load() {
		return
	}
	a.cache.mu.Lock()
	n, _ := a.cache.countLate()
	a.cache.mu.Unlock()
	switch {
	case n > 0 && a.late.logged.CompareAndSwap(false, true):
		a.log.Warn("a pod's token is not good at this time: the pod keeps its SVID until that ends, "+
			"and gets a new one as soon as it has a good token", "error", err)
	case n == 0 && a.late.logged.CompareAndSwap(true, false):
		a.log.Info("pods' tokens are good again")
	}
}

// awaitToken schedules a retry for a workload whose token failed only the time check. A new token is tried as soon as
// it appears. The caller holds mu.
func (c *cache) awaitToken(w *workload, res *issued, now time.Time) {
	if !errors.Is(res.err, identity.ErrWrongTime) {
		return
	}
	w.late = &lateToken{sum: res.shown, why: res.err.Error(), ask: c.retryAt(w, now)}
	w.renewAt = w.late.ask // until then callers are served from the cache
	c.schedule(w, earlier(w.late.ask, now.Add(readTokenEvery)))
}

// countLate counts workloads with such a token, and says what is wrong with one. The caller holds mu.
func (c *cache) countLate() (n int, why string) {
	for _, w := range c.byKey {
		if w.late != nil {
			n, why = n+1, w.late.why
		}
	}
	return n, why
}

// tooEarly reports whether the workload still has the refused token, and its retry is not due yet.
func (c *cache) tooEarly(w *workload, token []byte, now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w.late == nil || w.late.sum != sha256.Sum256(token) || !now.Before(w.late.ask) {
		return false
	}
	c.schedule(w, earlier(w.late.ask, now.Add(readTokenEvery)))
	return true
}

func earlier(a, b time.Time) time.Time {
	if a.Before(b) {
		return a
	}
	return b
}
