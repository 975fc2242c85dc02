package batching

import (
	"context"
	"runtime"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

const (
	// late is how long ready work must wait for a processor before the process counts as behind.
	late = 50 * time.Millisecond
	// lookAgain is the pause between the looks of CatchUp.
	lookAgain = 250 * time.Millisecond
)

// Behind lets all work run that is ready, and reports whether that took long. The runtime runs timers before what the
// network has woken. So in a process that is behind, a timeout may pass while the answer lies unread.
func Behind() bool {
	begin := time.Now()
	runtime.Gosched()
	return time.Since(begin) > late
}

// CatchUp returns once the process is not behind, or ctx has ended.
func CatchUp(ctx context.Context) {
	for ctx.Err() == nil && Behind() {
		retry.Sleep(ctx, lookAgain)
	}
}
