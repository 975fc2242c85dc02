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

// Queue holds waiting requests in lanes. A worker takes all of one lane's requests, up to a batch, so batches grow
// under load and add no delay otherwise. Each lane has its own workers, so a slow request never delays one in another
// lane. It is safe for concurrent use.
type Queue[T any] struct {
	size, workers int
	wake          retry.Signal

	mu      sync.Mutex
	waiting map[string]*line[T] // by lane, if it has requests
	serving map[string]int      // how many batches are under way, by lane
	coming  int
	stopped bool
}

// line holds the requests that wait in one lane.
type line[T any] struct {
	requests []T
	due      time.Time // when the next batch stops waiting for announced requests; zero: it has not begun to wait
}

// NewQueue returns a queue for batches of at most size requests. At most workers batches of a lane are served at once.
func NewQueue[T any](size, workers int) *Queue[T] {
	return &Queue[T]{
		size: size, workers: workers, wake: retry.NewSignal(),
		waiting: map[string]*line[T]{}, serving: map[string]int{},
	}
}

// Put adds a request to a lane. It returns false after Stop.
func (q *Queue[T]) Put(lane string, r T) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.stopped {
		return false
	}

	l := q.waiting[lane]
	if l == nil {
		l = new(line[T])
		q.waiting[lane] = l
	}
	l.requests = append(l.requests, r)
	if q.serving[lane] < q.workers {
		q.wake.Notify()
	}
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

// Crowded reports whether more requests wait in a lane than a batch takes.
func (q *Queue[T]) Crowded() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, l := range q.waiting {
		if len(l.requests) > q.size {
			return true
		}
	}
	return false
}

// Run serves batches until ctx ends, and waits for those under way.
func (q *Queue[T]) Run(ctx context.Context, serve func([]T)) {
	var wg sync.WaitGroup
	defer wg.Wait()
	for ctx.Err() == nil {
		if lane, batch := q.take(); batch != nil {
			wg.Go(func() {
				defer q.release(lane)
				serve(batch)
			})
			continue
		}

		select {
		case <-ctx.Done():
		case <-q.wake:
		}
	}
}

// take returns the next batch of a lane that has a free worker, and occupies that worker. It returns nil if there is
// no batch, or only one that will grow.
func (q *Queue[T]) take() (lane string, batch []T) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for lane, l := range q.waiting {
		if q.serving[lane] == q.workers || q.gathers(l) {
			continue
		}

		n := min(len(l.requests), q.size)
		batch = slices.Clone(l.requests[:n])
		l.requests, l.due = slices.Delete(l.requests, 0, n), time.Time{}
		if len(l.requests) == 0 {
			delete(q.waiting, lane)
		}
		q.serving[lane]++
		return lane, batch
	}
	return "", nil
}

// gathers reports whether a line's next batch waits for announced requests. The caller holds mu.
func (q *Queue[T]) gathers(l *line[T]) bool {
	if q.coming <= 0 || len(l.requests) >= q.size {
		return false
	}
	if l.due.IsZero() {
		l.due = time.Now().Add(gatherFor)
		time.AfterFunc(gatherFor, q.wake.Notify)
	}
	return time.Now().Before(l.due)
}

// release frees a worker of a lane.
func (q *Queue[T]) release(lane string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.serving[lane]--
	if q.serving[lane] == 0 {
		delete(q.serving, lane)
	}
	if q.waiting[lane] != nil {
		q.wake.Notify()
	}
}

// Stop refuses further requests, and returns those that wait.
func (q *Queue[T]) Stop() (requests []T) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, l := range q.waiting {
		requests = append(requests, l.requests...)
	}
	q.waiting, q.stopped = nil, true
	return requests
}
