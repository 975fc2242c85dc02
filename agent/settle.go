package agent

import (
	"context"
	"sync/atomic"
	"time"

	"countersign.io/countersign/internal/footprint"
	"countersign.io/countersign/internal/retry"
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
	more    retry.Signal
}

func (b *burst) init() { b.more = retry.NewSignal() }

// answered notes one answer.
func (b *burst) answered() {
	if b.answers.Add(1) >= settleBurst {
		b.more.Notify()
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
			retry.Sleep(ctx, settleQuiet)
			quiet = ctx.Err() != nil || a.burst.answers.Load() == before
		}
		for i := 0; i < settleRounds && ctx.Err() == nil; i++ {
			footprint.Release()
			retry.Sleep(ctx, 100*time.Millisecond)
		}
		a.burst.answers.Store(0)
	}
}
