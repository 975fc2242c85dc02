package kube

import (
	"context"
	"fmt"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/trace"
)

// sharedRequest merges concurrent requests for the same thing into one, and sends at most one per FetchInterval.
type sharedRequest struct {
	flight singleflight.Group

	mu    sync.Mutex
	tried time.Time // start of the last try
	fault error     // its result
}

// do calls ask, unless it did so less than FetchInterval ago, and returns the error of the latest attempt. Concurrent
// callers share one attempt. what and owner appear in error messages.
func (q *sharedRequest) do(ctx context.Context, cfg *Config, what, owner string,
	ask func(context.Context) error) error {
	step := trace.Step(ctx, "kube.wait")
	step.Set("countersign.waits_for", what)
	defer step.End(nil)
	// The attempt is shared, so it does not end with the first caller's context. RequestTimeout bounds it.
	done := q.flight.DoChan("", func() (any, error) { return nil, q.once(cfg, ask) })
	select {
	case <-ctx.Done():
		return fmt.Errorf("%w: gave up waiting for the %s of %s: %w", identity.ErrUnavailable, what, owner, ctx.Err())
	case r := <-done:
		return r.Err
	}
}

func (q *sharedRequest) once(cfg *Config, ask func(context.Context) error) error {
	q.mu.Lock()
	now := cfg.Now()
	if since := now.Sub(q.tried); !q.tried.IsZero() && since >= 0 && since < cfg.FetchInterval {
		defer q.mu.Unlock()
		return q.fault
	}
	q.tried = now
	q.mu.Unlock()

	ctx, cancel := context.WithTimeout(context.Background(), cfg.RequestTimeout)
	defer cancel()
	err := ask(ctx)
	q.mu.Lock()
	defer q.mu.Unlock()
	q.fault = err
	return err
}

// lastError returns the error of the latest attempt.
func (q *sharedRequest) lastError() error {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.fault
}
