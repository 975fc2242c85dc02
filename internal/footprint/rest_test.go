package footprint

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestOnlyASmallIdleProcessIsReleased(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var heap, released atomic.Uint64
		cycles := make(chan struct{})
		go releaseAtRest(t.Context(), cycles, heap.Load, func() { released.Add(1) })
		want := func(what string, n int, apart time.Duration, releases uint64) {
			t.Helper()
			for range n {
				cycles <- struct{}{}
				time.Sleep(apart)
			}
			if synctest.Wait(); released.Load() != releases {
				t.Fatalf("%s: released %d times", what, released.Load())
			}
		}
		want("a long start", 10, calmAfter-time.Second, 0)
		want("its end", 1, calmAfter, 1)
		want("light work", 10, restAfter-time.Second, 1)
		want("rest", 1, 2*restAfter, 3)
		heap.Store(smallHeap + 1)
		want("a large heap", 1, time.Hour, 3)
	})
}
