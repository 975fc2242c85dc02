package footprint

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestOnlyASmallProcessIsReleasedAtItsFirstRest(t *testing.T) {
	for heap, want := range map[uint64]uint64{smallHeap: 1, smallHeap + 1: 0} {
		synctest.Test(t, func(t *testing.T) {
			var released atomic.Uint64
			cycles := make(chan struct{})
			go releaseAtRest(t.Context(), cycles, func() uint64 { return heap }, func() { released.Add(1) })
			for range 10 {
				cycles <- struct{}{}
				time.Sleep(calmAfter - time.Second)
			}
			during := released.Load()
			if time.Sleep(time.Hour); during != 0 || released.Load() != want {
				t.Errorf("heap of %d: released %d times during the start, %d in all", heap, during, released.Load())
			}
		})
	}
}
