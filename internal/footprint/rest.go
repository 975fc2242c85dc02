package footprint

import (
	"context"
	"time"
)

const (
	// restAfter is how long a process must go without a collection to count as idle.
	restAfter = 30 * time.Second
	// smallHeap bounds the cost of a release, which collects the whole heap: some 20 ms of CPU.
	smallHeap = 32 << 20
)

// ReleaseAtRest calls Release whenever a small process is idle, until ctx ends. A member forms its cluster and starts
// its controllers after Tune's release, and its heartbeats would then fill twice its live heap with garbage.
func ReleaseAtRest(ctx context.Context) { releaseAtRest(ctx, collections(ctx), scanned, Release) }

func releaseAtRest(ctx context.Context, cycles <-chan struct{}, heap func() uint64, release func()) {
	wait := calmAfter // the first rest ends the start
	for {
		select {
		case <-ctx.Done():
			return
		case <-cycles:
		case <-time.After(wait):
			if wait = restAfter; heap() <= smallHeap {
				release()
			}
		}
	}
}
