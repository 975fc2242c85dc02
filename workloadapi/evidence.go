package workloadapi

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/trace"
)

// evidenceAge is for how long evidence collected on a connection serves to recognise its caller. It is bounded
// because evidence goes stale while the process lives: the kubelet replaces a pod's token.
const evidenceAge = 30 * time.Second

// evidence caches the latest evidence of a connection's caller. It is wiped after evidenceAge, or when the connection
// closes.
type evidence struct {
	collecting chan struct{} // a semaphore, held while the first evidence is collected; other calls wait for it

	mu       sync.Mutex
	workload *attestor.Workload // nil: none that is young enough
	expire   *time.Timer
	closed   bool
}

// copy returns a copy that the caller must wipe, or nil if there is no evidence.
func (e *evidence) copy() *attestor.Workload {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.workload == nil {
		return nil
	}
	w := *e.workload
	w.Evidence.Token = bytes.Clone(w.Evidence.Token)
	return &w
}

func (e *evidence) has() bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.workload != nil
}

// store takes ownership of the workload.
func (e *evidence) store(w *attestor.Workload) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.drop()
	if e.closed {
		w.Wipe()
		return
	}
	e.workload = w
	e.expire = time.AfterFunc(evidenceAge, func() {
		e.mu.Lock()
		defer e.mu.Unlock()
		if e.workload == w {
			e.drop()
		}
	})
}

func (e *evidence) close() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.closed = true
	e.drop()
}

func (e *evidence) drop() {
	if e.workload != nil {
		e.expire.Stop()
		e.workload.Wipe()
		e.workload = nil
	}
}

// attest makes sure that the connection's caller is attested and is still the same process. It returns a function that
// attests it again; see Source.
func (s *Server) attest(ctx context.Context) (attestor.Func, error) {
	if r, ok := ctx.Value(referentKey{}).(Referent); ok {
		return r.Attest, nil
	}
	c, ok := connOf(ctx)
	if !ok {
		return nil, fmt.Errorf("%w: cannot identify the calling process", identity.ErrUnauthenticated)
	}
	if c.private != nil { // its evidence is cheap, so always use the newest
		return c.collect, nil
	}
	if err := c.ensureAttested(ctx); err != nil {
		return nil, err
	}
	return c.attestFunc(), nil
}

// attestFunc gives the cached evidence once, and new evidence after that.
func (c *conn) attestFunc() attestor.Func {
	var asked atomic.Bool
	return func(ctx context.Context) (*attestor.Workload, error) {
		if !asked.Swap(true) {
			if w := c.evidence.copy(); w != nil {
				return w, nil
			}
		}
		return c.collect(ctx)
	}
}

// sameCaller reports an error unless the caller is the process that connected, and runs what it ran then.
func sameCaller(ctx context.Context) error {
	if r, ok := ctx.Value(referentKey{}).(Referent); ok {
		return r.Check()
	}
	c, ok := connOf(ctx)
	if !ok {
		return fmt.Errorf("%w: cannot identify the calling process", identity.ErrUnauthenticated)
	}
	return c.unchanged()
}

// ensureAttested attests the caller unless evidence is cached. Every call passes through it.
func (c *conn) ensureAttested(ctx context.Context) error {
	if c.evidence.has() {
		return c.unchanged()
	}
	select {
	case c.evidence.collecting <- struct{}{}:
		defer func() { <-c.evidence.collecting }()
	case <-ctx.Done():
		return fmt.Errorf("%w: waiting for the caller's attestation to finish: %v", identity.ErrUnavailable, ctx.Err())
	}
	if c.evidence.has() { // an earlier call collected it meanwhile
		return c.unchanged()
	}
	w, err := c.collect(ctx)
	if err != nil {
		return err
	}
	c.evidence.store(w)
	return nil
}

// collect attests the caller anew.
func (c *conn) collect(ctx context.Context) (_ *attestor.Workload, err error) {
	step := trace.Step(ctx, "agent.attest")
	defer func() { step.End(err) }()
	ctx, cancel := context.WithTimeout(ctx, c.server.callTimeout)
	defer cancel()
	if c.private != nil {
		return c.private.collect(ctx)
	}
	w, err := c.server.attestor.Attest(ctx, c.peer.Load())
	if err != nil {
		return nil, fmt.Errorf("attesting the caller: %w", err)
	}
	if w == nil {
		return nil, errors.New("attesting the caller: the attestor returned nothing")
	}
	if w.PodUID != "" {
		if err := c.server.admit.moveToPod(c, w.PodUID); err != nil {
			w.Wipe()
			return nil, err
		}
	}
	return w, nil
}
