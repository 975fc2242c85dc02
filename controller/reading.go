package controller

import (
	"context"
	"sync"
	"time"
)

// cached caches a response, so that thousands of resources share one request. It repeats the request after forget, or
// when the response is older than keep.
type cached[T any] struct {
	ask  func(context.Context) (T, error)
	keep time.Duration

	turn chan struct{} // a semaphore, held during a request

	mu      sync.Mutex
	value   T
	err     error
	at      time.Time // when value was read; zero: it is stale
	began   uint64    // the number of requests started
	ended   uint64    // the number of the last finished request
	expired uint64    // the number of calls of forget
}

func newCached[T any](keep time.Duration, ask func(context.Context) (T, error)) *cached[T] {
	return &cached[T]{ask: ask, keep: keep, turn: make(chan struct{}, 1)}
}

// get returns the cached value or requests it. A waiting caller shares the result of any request that began after it
// arrived, even an error, so that ten thousand callers do not each fail in turn during an outage.
func (r *cached[T]) get(ctx context.Context) (T, error) {
	r.mu.Lock()
	came := r.began
	if r.good() {
		defer r.mu.Unlock()
		return r.value, nil
	}
	r.mu.Unlock()
	select {
	case r.turn <- struct{}{}:
	case <-ctx.Done():
		var none T
		return none, ctx.Err()
	}
	defer func() { <-r.turn }()
	r.mu.Lock()
	if r.good() || r.ended > came {
		defer r.mu.Unlock()
		return r.value, r.err
	}
	r.began++
	before := r.expired
	r.mu.Unlock()

	value, err := r.ask(ctx)

	r.mu.Lock()
	defer r.mu.Unlock()
	r.ended, r.err = r.began, err
	if err == nil {
		r.value = value
		if r.expired == before { // otherwise the value may miss a change made meanwhile
			r.at = time.Now()
		}
	}
	return value, err
}

func (r *cached[T]) good() bool { return !r.at.IsZero() && time.Since(r.at) < r.keep }

// forget marks the cached value as stale.
func (r *cached[T]) forget() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.at = time.Time{}
	r.expired++
}
