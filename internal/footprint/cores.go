// Package footprint fits the memory and the cores of a long-running process to its load.
package footprint

import (
	"context"
	"os"
	"runtime"
	"runtime/metrics"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/internal/retry"
)

const (
	full     = 0.9 // of the one core's time: the process needs the others
	plenty   = 0.8 // cores: one would do, since the same work costs less there
	shortest = 50 * time.Millisecond
	review   = time.Second // between looks at a process that has all cores
)

// AdaptCores keeps the process on one core whenever that is enough, until ctx ends. With more, the runtime wakes
// another thread each time a goroutine hands work to the next, which gRPC does twice in a call. GOMAXPROCS in the
// environment turns this off.
func AdaptCores(ctx context.Context) {
	if os.Getenv("GOMAXPROCS") != "" || runtime.GOMAXPROCS(0) == 1 {
		return
	}
	collected := collections(ctx)
	for awaitQuiet(ctx, usedCPU) {
		runtime.GOMAXPROCS(1)
		awaitFull(ctx, collected, schedulerTimes)
		runtime.SetDefaultGOMAXPROCS()
	}
}

// awaitQuiet returns true after a period in which one core would have been plenty, and false when ctx ends.
func awaitQuiet(ctx context.Context, used func() time.Duration) bool {
	for ctx.Err() == nil {
		before := used()
		retry.Sleep(ctx, review)
		if (used() - before).Seconds() < plenty*review.Seconds() {
			break
		}
	}
	return ctx.Err() == nil
}

// awaitFull returns true when the one core was nearly always in use, and false when ctx ends. It looks after garbage
// collections: load causes them, and an idle process needs no timer. It counts the scheduler's idle time and not CPU
// time, of which a process on a busy machine gets little however much it wants.
func awaitFull(ctx context.Context, collected <-chan struct{}, times func() (idle, total float64)) bool {
	var idleBefore, totalBefore float64
	for {
		select {
		case <-ctx.Done():
			return false
		case <-collected:
		}
		idle, total := times()
		period := total - totalBefore
		if period < shortest.Seconds() {
			continue
		}
		if totalBefore > 0 && idle-idleBefore < (1-full)*period {
			return true
		}
		idleBefore, totalBefore = idle, total
	}
}

// schedulerTimes returns seconds, summed over the cores, as of the last garbage collection.
func schedulerTimes() (idle, total float64) {
	s := []metrics.Sample{{Name: "/cpu/classes/idle:cpu-seconds"}, {Name: "/cpu/classes/total:cpu-seconds"}}
	metrics.Read(s)
	return s[0].Value.Float64(), s[1].Value.Float64()
}

func usedCPU() time.Duration {
	var u unix.Rusage
	_ = unix.Getrusage(unix.RUSAGE_SELF, &u) // it fails only for a wrong argument
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
