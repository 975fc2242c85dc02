// Package wit gets WIT-SVIDs for an agent's workloads and renews them while somebody listens.
//
// The X.509-SVIDs of a workload say which identities it has and when they end. This package asks for a token for each,
// bound to a new key, and keeps the tokens in memory only. All callers of a workload share them.
package wit

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"google.golang.org/grpc"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task/retry"
)

// Agent is what this package uses of *agent.Agent, which documents the methods.
type Agent interface {
	Updates(ctx context.Context, attest attestor.Func, send func(*identity.Update) error) error
	Ask(ctx context.Context, attest attestor.Func, since uint64, once bool, slow time.Duration,
		ask func(context.Context, grpc.ClientConnInterface, *workloadv1.Evidence) (uint64, error)) error
	// Revocations returns the revoked SVIDs. It must fail while they are unknown.
	Revocations(context.Context) (*revocation.Set, error)
}

const (
	maxWorkloads = 4096 // whose tokens are kept without a stream
	issueTimeout = 30 * time.Second
	// freshWait is how long a new stream waits for a renewal before it gets the older tokens.
	freshWait = time.Second
	minPause  = 200 * time.Millisecond // between two requests for one workload
	maxPause  = 10 * time.Second
)

// Source implements workloadapi.WITSource.
type Source struct {
	agent Agent
	log   *slog.Logger
	held  *lru.Cache[string, *held]
}

// New starts nothing.
func New(a Agent, log *slog.Logger) *Source {
	cache, _ := lru.New[string, *held](maxWorkloads) // fails only for a size below one
	return &Source{agent: a, log: log, held: cache}
}

// WatchWITs calls send with the workload's tokens, at once and whenever they may have changed. While no member
// answers, the tokens serve until they expire.
func (s *Source) WatchWITs(ctx context.Context, attest attestor.Func, send func([]identity.WITSVID) error) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	c := &caller{attest: attest, wake: retry.NewSignal()}
	wg.Go(func() {
		cancel(s.agent.Updates(ctx, c.same, func(u *identity.Update) error {
			c.update.Store(u)
			c.wake.Notify()
			return nil
		}))
	})
	select {
	case <-c.wake:
	case <-ctx.Done():
	}
	var sent bool
	patience := time.Now().Add(freshWait)
	for ctx.Err() == nil {
		u := c.update.Load()
		h := s.heldFor(*c.key.Load(), u)
		changed := h.changed.Changed()
		revoked, _ := s.agent.Revocations(ctx) // unknown only before the first contact, and so before any token
		now := time.Now().Round(0)             // tokens expire by the wall clock
		v := h.look(u, revoked, now)
		switch {
		case v.due:
			w, err := c.same(ctx)
			if err == nil {
				s.renew(ctx, h, u, w)
				continue
			}
			if len(v.svids) == 0 || !errors.Is(err, identity.ErrUnavailable) {
				return err
			}
			v.wakeBy(now.Add(freshWait))
		case v.err != nil:
			return v.err
		}
		if v.busy && !sent && now.Before(patience) {
			v.wakeBy(patience)
		} else if len(v.svids) > 0 {
			if err := send(v.svids); err != nil {
				return err
			}
			sent = true
		}
		timer := time.NewTimer(v.next.Sub(now))
		select {
		case <-timer.C:
		case <-changed:
		case <-c.wake:
		case <-ctx.Done():
		}
		timer.Stop()
	}
	return context.Cause(ctx)
}

// caller is the workload of one stream.
type caller struct {
	attest attestor.Func
	key    atomic.Pointer[string] // set before the first update
	update atomic.Pointer[identity.Update]
	wake   retry.Signal
}

// same attests the caller, and fails if it has become another workload. Its tokens would go to the wrong callers.
func (c *caller) same(ctx context.Context) (*attestor.Workload, error) {
	w, err := c.attest(ctx)
	if err != nil {
		return nil, err
	}
	if key := w.Key; !c.key.CompareAndSwap(nil, &key) && *c.key.Load() != key {
		w.Wipe()
		return nil, attestor.ErrPeerChanged
	}
	return w, nil
}

// heldFor includes the entries in the cache's key, so that no token outlasts a change of them.
func (s *Source) heldFor(workload string, u *identity.Update) *held {
	var key strings.Builder
	key.WriteString(workload)
	for _, x := range u.SVIDs {
		fmt.Fprintf(&key, "\x00%s\x00%d\x00%s", x.EntryID, x.EntryRevision, x.ID)
	}
	h := &held{backoff: retry.Backoff{Min: minPause, Max: maxPause}}
	if old, ok := s.held.Get(key.String()); ok {
		return old
	}
	if old, ok, _ := s.held.PeekOrAdd(key.String(), h); ok {
		return old
	}
	return h
}

// renew starts a request unless one is under way, and wipes w. The request outlives its stream, because other streams
// wait for it and a client may take one message and leave.
func (s *Source) renew(ctx context.Context, h *held, u *identity.Update, w *attestor.Workload) {
	if !h.begin(time.Now()) {
		w.Wipe()
		return
	}
	go func() {
		defer w.Wipe()
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), issueTimeout)
		defer cancel()
		got, err := s.issue(ctx, u, w)
		if first := h.finish(got, err, time.Now().Round(0)); first {
			s.log.Warn("cannot get a workload's WIT-SVIDs", "id", u.SVIDs[0].ID.String(), "error", err)
		}
	}()
}
