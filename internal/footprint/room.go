package footprint

import (
	"context"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"sync"
	"time"

	"countersign.io/countersign/internal/retry"
)

const (
	// memberRoom and agentRoom are how much garbage may gather between the collections of a busy process.
	memberRoom = 128 << 20
	agentRoom  = 8 << 20
	// largePercent is for a member's heap above smallHeap. At the default, collecting it is a fifth of the work.
	largePercent = 200
	// startOver is when a process has usually opened its state and served its first callers.
	startOver = 2 * time.Second
	// limitShare is the part of the process's memory limit that the room takes at most. The runtime itself respects
	// GOMEMLIMIT.
	limitShare = 16
	// A process is busy once it has allocated busyBytes within busyWithin. It is calm again after calmAfter without a
	// collection. If it has allocated that fast since, it is looked at after each lookAgain until it has slowed down.
	lookAgain  = 2 * time.Second
	busyBytes  = 24 << 20
	busyWithin = 4 * time.Second
	calmAfter  = 5 * time.Second
	// smallHeap bounds the cost of a release, which collects the whole heap a few times: some 40 ms of CPU each.
	smallHeap = 64 << 20
	// leastGrowth, or a quarter of the heap if that is more, shows that a start or a burst has happened.
	leastGrowth = 1 << 20
	// An idle member's heartbeats leave garbage, which would double a heap of up to idleHeap. It is released after each
	// memberIdle without a collection, for some 10 ms of CPU.
	memberIdle = 15 * time.Second
	idleHeap   = 16 << 20

	defaultPercent = 100
	minHeap        = 4 << 20 // the runtime applies its percentage to at least this
)

// TuneMember fits the garbage collector to a member until stop is called.
func TuneMember() (stop func()) {
	return tune(&tuner{room: memberRoom, large: largePercent, idle: memberIdle, start: startOver})
}

// TuneAgent does so for an agent, whose memory every node pays for.
func TuneAgent() (stop func()) { return tune(&tuner{room: agentRoom, large: defaultPercent}) }

// tune gives the garbage collector room while the process is busy, until stop is called. By default a heap of a few MiB
// is collected dozens of times a second under load, which costs a tenth of the CPU. A fixed floor would be an idle
// process's memory too. GOGC in the environment turns the room off.
//
// It calls Release once the start is over, and when a small process comes to rest after it was busy or has grown. The
// collector is driven by growth, and would keep a burst's memory for minutes.
func tune(t *tuner) (stop func()) {
	started := time.AfterFunc(startOver, Release)
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	limit := memoryLimit(os.DirFS("/"))
	t.heap, t.allocated, t.set, t.release = scanned, allocated, setPercentWithin(limit/2), Release
	if os.Getenv("GOGC") == "" {
		t.spare = limit / limitShare
	} else {
		t.idle = 0 // rare collections then do not show that the process is idle
	}
	running.Go(func() { t.run(ctx, collections(ctx)) })
	return func() {
		started.Stop()
		cancel()
		running.Wait()
	}
}

// setPercentWithin returns a function that sets the collector's percentage. While that is above the default, it also
// gives the runtime a soft memory limit of at most ceiling. In a rush the heap grows before the tuner gets its turn,
// and a percentage that was meant for a few MiB would then apply to hundreds.
func setPercentWithin(ceiling uint64) func(percent int) {
	configured := debug.SetMemoryLimit(-1) // reads GOMEMLIMIT
	return func(percent int) {
		if percent > defaultPercent {
			debug.SetMemoryLimit(min(configured, int64(ceiling)))
		}
		if debug.SetGCPercent(percent); percent <= defaultPercent {
			debug.SetMemoryLimit(configured)
		}
	}
}

// collections signals after each garbage collection, until ctx ends.
func collections(ctx context.Context) <-chan struct{} {
	cycles := retry.NewSignal()
	var await func()
	await = func() {
		runtime.AddCleanup(new(*int), func(struct{}) {
			if cycles.Notify(); ctx.Err() == nil {
				await()
			}
		}, struct{}{})
	}
	await()
	return cycles
}

// scanned returns the bytes to which the runtime applies its percentage.
func scanned() uint64 {
	return sumOf("/gc/heap/live:bytes", "/gc/scan/stack:bytes", "/gc/scan/globals:bytes")
}

// allocated returns the bytes that were ever allocated.
func allocated() uint64 { return sumOf("/gc/heap/allocs:bytes") }

// sumOf adds up metrics of the runtime.
func sumOf(names ...string) (sum uint64) {
	samples := make([]metrics.Sample, len(names))
	for i, name := range names {
		samples[i].Name = name
	}
	metrics.Read(samples)
	for _, s := range samples {
		if s.Value.Kind() == metrics.KindUint64 {
			sum += s.Value.Uint64()
		}
	}
	return sum
}

type tuner struct {
	room            uint64
	large           int           // the percentage for a heap above smallHeap
	spare           uint64        // bounds the garbage that either allows; 0: the percentage is left alone
	idle            time.Duration // after which a calm process releases again; 0: never
	start           time.Duration // for which it is not busy: a member reads its log, and leaves all of it as garbage
	heap, allocated func() uint64
	set             func(percent int)
	release         func() // returns the garbage to the system
}

// percent goes in steps of 50, so that it seldom changes.
func (t *tuner) percent(busy bool) int {
	heap, room := max(t.heap(), minHeap), uint64(0)
	if busy {
		room = t.room
	}
	if heap > smallHeap {
		room = max(room, heap*uint64(t.large)/100)
	}
	return max(defaultPercent, int(2*min(room, t.spare)/heap)*50)
}

// mark is how much had been allocated at a time.
type mark struct {
	at    time.Time
	bytes uint64
}

func (t *tuner) mark() mark { return mark{time.Now(), t.allocated()} }

// fastSince reports whether the process has allocated like a busy one between the marks. Less time than least counts
// as that much.
func (m mark) fastSince(before mark, least time.Duration) bool {
	return float64(m.bytes-before.bytes) >= busyBytes*max(least, m.at.Sub(before.at)).Seconds()/busyWithin.Seconds()
}

func (t *tuner) run(ctx context.Context, cycles <-chan struct{}) {
	percent := defaultPercent
	change := func(to int) {
		if to != percent { // each change stops the world
			percent = to
			t.set(to)
		}
	}
	defer change(defaultPercent)
	var (
		last   = t.mark() // the last collection or look
		period = last     // the first of the collections within busyWithin
		busy   bool
		rested uint64 // the least heap since the last release
		idle   <-chan time.Time
	)
	begun, calm := time.Now(), time.NewTimer(calmAfter)
	defer calm.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-calm.C:
			before := last
			if last = t.mark(); busy && last.fastSince(before, lookAgain) {
				calm.Reset(lookAgain)
				continue
			}
			change(t.percent(false))
			heap := t.heap()
			if heap <= smallHeap && (busy || heap >= rested+max(leastGrowth, rested/4)) {
				t.release()
				rested = t.heap()
			}
			busy, period, rested = false, t.mark(), min(rested, heap)
			if t.idle > 0 && heap <= idleHeap {
				idle = time.After(t.idle - calmAfter)
			}
		case <-idle:
			t.release() // its collection starts the next period
		case <-cycles:
			idle = nil
			calm.Reset(calmAfter)
			if last = t.mark(); period.at.Sub(begun) < t.start {
				period = last
			}
			if busy = busy || last.fastSince(period, busyWithin); last.at.Sub(period.at) >= busyWithin {
				period = last
			}
			change(t.percent(busy))
		}
	}
}
