package issuance

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"countersign.io/countersign/identity"
)

// turns lets a few batches be worked on at a time, in order of arrival. If those of thousands of agents shared the
// processors, all would end late, some after their callers had left, and the member would answer probes and
// heartbeats as late. A batch that waits for its turn costs nothing.
type turns struct{ room *semaphore.Weighted }

const (
	// turnRoom is how many requests are worked on for each processor. They take it some 30 ms.
	turnRoom = 4 * identity.MaxBatch
	// callWeight is what a call costs beside its requests, in requests.
	callWeight = 2
	// turnLasts ends the turn of a batch that waits for an API server or a disk, so that it delays no other.
	turnLasts = 250 * time.Millisecond
)

func newTurns() turns { return turns{semaphore.NewWeighted(int64(turnRoom * runtime.GOMAXPROCS(0)))} }

// take waits for the turn of a batch of n requests, at most identity.MaxBatch.
func (t turns) take(ctx context.Context, n int) (end func(), err error) {
	weight := int64(n + callWeight)
	if err := t.room.Acquire(ctx, weight); err != nil {
		return nil, fmt.Errorf("waiting behind other requests for SVIDs: %w", err)
	}
	release := sync.OnceFunc(func() { t.room.Release(weight) })
	over := time.AfterFunc(turnLasts, release)
	return func() { over.Stop(); release() }, nil
}
