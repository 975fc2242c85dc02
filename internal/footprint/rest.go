package footprint

import (
	"context"
	"time"
)

// smallHeap bounds the cost of a release, which collects the whole heap: some 20 ms of CPU.
const smallHeap = 32 << 20

// ReleaseAtRest calls Release when a small process is idle for the first time, unless ctx ends before. A member forms
// its cluster and starts its controllers after Tune's release.
func ReleaseAtRest(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	releaseAtRest(ctx, collections(ctx), scanned, Release)
}

func releaseAtRest(ctx context.Context, cycles <-chan struct{}, heap func() uint64, release func()) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-cycles:
		case <-time.After(calmAfter):
			if heap() <= smallHeap {
				release()
			}
			return
		}
	}
}
