package agent

import (
	"context"
	"runtime/debug"
	"sync/atomic"
	"time"
)

const (
	settleBurst  = 256             // answers that make a burst
	settleQuiet  = 2 * time.Second // without an answer: the burst is over
	settleRounds = 5               // each collection halves the stacks that the burst has grown
)

// burst counts responses to detect a burst. A node that starts with thousands of workloads briefly needs several times
// its steady memory. The garbage collector is driven by growth, and would keep that memory for minutes.
type burst struct {
	answers atomic.Int64
	more    chan struct{} // cap 1
}

func (b *burst) init() { b.more = make(chan struct{}, 1) }

// answered notes one answer.
func (b *burst) answered() {
	if b.answers.Add(1) >= settleBurst {
		wake(b.more)
	}
}

// runSettler returns memory to the system after a burst. It is idle otherwise.
func (a *Agent) runSettler(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-a.burst.more:
		}
		for quiet := false; !quiet; {
			before := a.burst.answers.Load()
			sleep(ctx, settleQuiet)
			quiet = ctx.Err() != nil || a.burst.answers.Load() == before
		}
		for i := 0; i < settleRounds && ctx.Err() == nil; i++ {
			debug.FreeOSMemory()
			sleep(ctx, 100*time.Millisecond)
		}
		a.burst.answers.Store(0)
	}
}
