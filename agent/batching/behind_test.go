package batching

import (
	"context"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestAnIdleProcessIsNotBehind(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		begin := time.Now()
		if CatchUp(t.Context()); Behind() || time.Since(begin) != 0 {
			t.Errorf("it counts as behind, or waited %v", time.Since(begin))
		}
	})
}

// The real runtime: goroutines that never wait put the process behind, and CatchUp still ends with its context.
func TestABusyProcessIsBehind(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	ctx, stop := context.WithCancel(t.Context())
	var busy sync.WaitGroup
	defer busy.Wait()
	defer stop()
	for range 16 { // each keeps the processor for 10 ms
		busy.Go(func() {
			for ctx.Err() == nil {
				continue
			}
		})
	}
	// Now and then the runtime takes a goroutine out of turn.
	for tries := 0; !Behind(); tries++ {
		if tries == 20 {
			t.Fatal("it never counts as behind")
		}
	}
	ended, cancel := context.WithCancel(ctx)
	cancel()
	CatchUp(ended)
}
