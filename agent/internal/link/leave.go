package link

import (
	"context"
	"time"

	"countersign.io/countersign/agent/internal/fault"
)

// Leave makes the link try another member after the session has failed a call. It returns false if the session stays.
//
// A node's agent ends the session at once. A sidecar first opens the next one, and stays if no member admits it,
// because members need the API server to admit a pod. In an outage of that, the open stream is the sidecar's only way
// to hear of a deletion or a block. The call's error cannot decide this: members do not tell a guest why they failed,
// and calls that wait for the API server can use up a guest's streams, so that the member seems to hang.
func (l *Link) Leave(ctx context.Context, s *Session, why error) (left bool) {
	if l.cfg.PodToken == nil {
		l.Fail(s, why)
		return true
	}

	if l.kubeRound.Acquire(ctx, 1) != nil { // one round answers for all calls
		return false
	}
	defer l.kubeRound.Release(1)

	next, err := l.openSuccessor(ctx, s)
	if next != nil && s.offer(ctx, next) == nil {
		l.mu.Lock()
		l.noteFailure(why)
		l.mu.Unlock()
		l.awaitSuccessor(ctx, s)
		return true
	}
	if s.Stream.Context().Err() != nil || (err != nil && !fault.Transient(err)) {
		l.Fail(s, why) // the stream is lost in any case, or the owner must learn that members refuse the pod
		return true
	}
	return false
}

// openSuccessor opens a session beside s. After a fruitless round it returns nil for a while, because each round costs
// the members a handshake and a token's verification.
func (l *Link) openSuccessor(ctx context.Context, s *Session) (*Session, error) {
	l.mu.Lock()
	paused := time.Now().Before(l.pausedUntil[KubeUnreachable])
	l.mu.Unlock()
	if paused || s.ended() {
		return nil, nil
	}

	l.Demote(s.Addr)
	next, err := l.Reconnect(ctx, s, AttemptTimeout, false)
	if err == nil || ctx.Err() != nil || s.Stream.Context().Err() != nil {
		return next, err
	}

	l.cfg.Log.Warn("no member accepts a new connection from this pod: keeping the current one",
		"member", s.Addr, "error", err)
	pause := l.pauseAfter(KubeUnreachable)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.pausedUntil[KubeUnreachable] = time.Now().Add(pause)
	return nil, err
}
