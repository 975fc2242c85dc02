package footprint

import (
	"context"
	"runtime"
	"runtime/debug"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/internal/retry"
)

const busyCycles = 8 // of a small heap, in which busyBytes are allocated

func TestRoomWhileBusyAndReleaseAtRest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		heap, percent, released := uint64(8<<20), defaultPercent, 0
		var allocated atomic.Uint64
		cycles := make(chan struct{})
		ctx, stop := context.WithCancel(t.Context())
		go (&tuner{
			room: 32 << 20, large: defaultPercent, spare: 1 << 40, heap: func() uint64 { return heap },
			set: func(p int) { percent = p }, release: func() { released++ }, allocated: allocated.Load,
		}).run(ctx, cycles)
		synctest.Wait()
		want := func(what string, n int, apart time.Duration, p, r int) {
			t.Helper()
			for range n {
				allocated.Add(busyBytes / busyCycles)
				cycles <- struct{}{}
				time.Sleep(apart)
			}
			if synctest.Wait(); percent != p || released != r {
				t.Fatalf("%s: %d %%, released %d times", what, percent, released)
			}
		}
		want("a start", busyCycles-1, time.Millisecond, defaultPercent, 0)
		want("the first rest", 1, time.Minute, defaultPercent, 1)
		released = 0
		want("light work", 20, time.Second, defaultPercent, 0)
		want("rests between light work", 3, time.Minute, defaultPercent, 0)
		want("load", 2*busyCycles, 50*time.Millisecond, 400, 0)
		want("the same load with room", 10, time.Second, 400, 0)
		heap = 10 * smallHeap
		want("a large heap", 1, time.Second, defaultPercent, 0)
		heap = 1 << 20
		want("a tiny heap", 1, time.Second, 800, 0)
		want("calm", 1, calmAfter+time.Second, defaultPercent, 1)
		want("load again", 2*busyCycles, 50*time.Millisecond, 800, 1)
		want("calm again", 1, time.Minute, defaultPercent, 2)
		heap = smallHeap
		want("during a burst", 3, calmAfter-time.Second, defaultPercent, 2)
		want("after it, once", 3, time.Minute, defaultPercent, 3)
		heap = 2 * smallHeap
		want("too large to collect for nothing", 1, time.Minute, defaultPercent, 3)
		heap = 1 << 20
		want("a last load", 2*busyCycles, 50*time.Millisecond, 800, 3)
		stop()
		want("stopped", 0, 0, defaultPercent, 3)
	})
}

// A heap of 16 MiB is collected once a second under this load, and with room only every eight seconds.
func TestSteadyLoadKeepsItsRoom(t *testing.T) {
	for what, c := range map[string]struct {
		spare uint64
		gogc  int64
	}{"room": {1 << 40, defaultPercent}, "a high GOGC": {0, 800}} {
		synctest.Test(t, func(t *testing.T) {
			const heap = 16 << 20
			var percent, released atomic.Int64
			var allocated atomic.Uint64
			percent.Store(c.gogc)
			cycles := retry.NewSignal()
			go (&tuner{
				room: memberRoom, spare: c.spare, heap: func() uint64 { return heap }, allocated: allocated.Load,
				set: func(p int) { percent.Store(int64(p)) }, release: func() { released.Add(1); cycles.Notify() },
			}).run(t.Context(), cycles)
			time.Sleep(time.Minute + time.Millisecond)
			released.Store(0) // that of the start
			collections, garbage := 0, int64(0)
			for range 60 {
				time.Sleep(time.Second)
				allocated.Add(heap)
				if garbage += 100; garbage >= percent.Load() {
					cycles.Notify()
					collections, garbage = collections+1, 0
				}
			}
			if collections > 12 || released.Load() != 0 {
				t.Errorf("%s, under load: %d collections, %d releases", what, collections, released.Load())
			}
			for _, pause := range []time.Duration{calmAfter + lookAgain + time.Second, time.Minute} {
				if time.Sleep(pause); percent.Load() != c.gogc || released.Load() != 1 {
					t.Errorf("%s, after %v more: %d %%, %d releases", what, pause, percent.Load(), released.Load())
				}
			}
		})
	}
}

func TestMembersStartGetsNoRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		percent, cycles := defaultPercent, make(chan struct{})
		var allocated atomic.Uint64
		go (&tuner{
			room: 32 << 20, spare: 1 << 40, start: startOver, heap: func() uint64 { return 8 << 20 },
			set: func(p int) { percent = p }, allocated: allocated.Load,
		}).run(t.Context(), cycles)
		// The second step is the release that ends the start.
		for _, step := range [][2]int{{2 * busyCycles, defaultPercent}, {1, defaultPercent}, {busyCycles, 400}} {
			cycled, want := step[0], step[1]
			for range cycled {
				allocated.Add(busyBytes / busyCycles)
				cycles <- struct{}{}
			}
			if synctest.Wait(); percent != want {
				t.Errorf("%d %%, want %d", percent, want)
			}
			time.Sleep(startOver)
		}
	})
}

func TestIdleMemberReleasesAgainAndAgain(t *testing.T) {
	for what, c := range map[string]struct {
		heap uint64
		work time.Duration // between the collections that calls cause
		want int
	}{
		"idle":         {idleHeap, time.Hour, 4},
		"light work":   {idleHeap, memberIdle - time.Second, 0},
		"a large heap": {idleHeap + 1, time.Hour, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			var released atomic.Int64
			cycles := retry.NewSignal()
			go (&tuner{
				large: defaultPercent, idle: memberIdle, heap: func() uint64 { return c.heap },
				release: func() { released.Add(1); cycles.Notify() }, allocated: func() uint64 { return 0 },
			}).run(t.Context(), cycles)
			go func() {
				for retry.Sleep(t.Context(), c.work) {
					cycles.Notify()
				}
			}()
			time.Sleep(calmAfter + 4*memberIdle + time.Second)
			if got := int(released.Load()) - 1; got != c.want { // the first is for the start
				t.Errorf("%s: released %d times, want %d", what, got, c.want)
			}
		})
	}
}

func TestRoomFollowsTheMemoryLimit(t *testing.T) {
	for _, c := range []struct {
		heap, spare uint64 // MiB
		busy        bool
		want        int
	}{
		{16, 1000, true, 800}, {16, 64, true, 400}, {16, 1000, false, 100}, {16, 0, true, 100},
		{300, 1000, false, 200}, {300, 1000, true, 200}, {300, 500, true, 150}, {300, 64, true, 100},
	} {
		member := tuner{
			room: memberRoom, large: largePercent, spare: c.spare << 20, heap: func() uint64 { return c.heap << 20 },
		}
		if got := member.percent(c.busy); got != c.want {
			t.Errorf("%+v: %d %%", c, got)
		}
	}
}

func TestStalePercentHasACeiling(t *testing.T) {
	const ceiling, configured = 256 << 20, 1 << 40
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(configured))
	defer debug.SetGCPercent(debug.SetGCPercent(defaultPercent))
	set := setPercentWithin(ceiling)
	set(3200)
	grown := make([]byte, 32<<20)
	runtime.GC()
	if goal := sumOf("/gc/heap/goal:bytes"); goal > ceiling {
		t.Errorf("the next collection is at %d MiB", goal>>20)
	}
	runtime.KeepAlive(grown)
	if set(defaultPercent); debug.SetMemoryLimit(-1) != configured {
		t.Error("the ceiling stays at the default percentage")
	}
}

func TestEachCollectionIsNoticed(t *testing.T) {
	cycles := collections(t.Context())
	for seen := 0; seen < 3; {
		runtime.GC()
		select {
		case <-cycles:
			seen++
		default:
		}
	}
	if scanned() == 0 {
		t.Error("the runtime does not know the metrics")
	}
}
