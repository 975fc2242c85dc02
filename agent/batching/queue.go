// Package batching groups an agent's requests. A member spends several times as much on a request that comes alone as
// on one in a batch.
package batching

import (
	"context"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

// gatherFor is how long a batch waits at most for requests that were announced.
const gatherFor = 50 * time.Millisecond

// Queue holds waiting requests. A worker takes all of them, up to a batch, so batches grow under load and add no delay
// otherwise. It is safe for concurrent use.
type Queue[T any] struct {
	size, workers int
	wake          retry.Signal

	mu      sync.Mutex
	waiting []T
	coming  int
	stopped bool
}

// NewQueue returns a queue for batches of at most size requests, of which at most workers are served at once.
func NewQueue[T any](size, workers int) *Queue[T] {
	return &Queue[T]{size: size, workers: workers, wake: retry.NewSignal()}
}

// Put adds a request. It returns false after Stop.
func (q *Queue[T]) Put(r T) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.stopped {
		return false
	}
	q.waiting = append(q.waiting, r)
	q.wake.Notify()
	return true
}

// Expect announces n requests that may follow shortly. The caller takes each back with -1, whether it came or not.
func (q *Queue[T]) Expect(n int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.coming += n; q.coming == 0 && len(q.waiting) > 0 {
		q.wake.Notify()
	}
}

// Crowded reports whether more requests wait than a batch takes.
func (q *Queue[T]) Crowded() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.waiting) > q.size
}

// Run serves batches until ctx ends, and waits for those under way.
func (q *Queue[T]) Run(ctx context.Context, serve func([]T)) {
	var wg sync.WaitGroup
	defer wg.Wait()
	busy := make(chan struct{}, q.workers)
	for {
		select {
		case busy <- struct{}{}:
		case <-ctx.Done():
			return
		}
		batch := q.gather(ctx)
		if batch == nil {
			return
		}
		wg.Go(func() {
			defer func() { <-busy }()
			serve(batch)
		})
	}
}

// gather waits for the next batch; nil: ctx has ended.
func (q *Queue[T]) gather(ctx context.Context) []T {
	var enough <-chan time.Time
	for patient := true; ctx.Err() == nil; {
		batch, begun := q.take(patient)
		if batch != nil {
			return batch
		}
		if begun && enough == nil {
			enough = time.After(gatherFor)
		}
		select {
		case <-ctx.Done():
		case <-q.wake:
		case <-enough:
			patient = false
		}
	}
	return nil
}

// take returns a batch, unless there is none or patient is set and it will grow.
func (q *Queue[T]) take(patient bool) (batch []T, begun bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	n := min(len(q.waiting), q.size)
	if n == 0 || patient && n < q.size && q.coming > 0 {
		return nil, n > 0
	}
	batch = slices.Clone(q.waiting[:n])
	if q.waiting = slices.Delete(q.waiting, 0, n); len(q.waiting) == 0 {
		q.waiting = nil // a burst's array is not kept
	}
	return batch, true
}

// Stop refuses further requests, and returns those that wait.
func (q *Queue[T]) Stop() []T {
	q.mu.Lock()
	defer q.mu.Unlock()
	out := q.waiting
	q.waiting, q.stopped = nil, true
	return out
}
