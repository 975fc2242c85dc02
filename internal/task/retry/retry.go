// Package retry paces loops that try again or wait for work. Backoff spaces out attempts, Signal wakes one loop, and
// Broadcast wakes any number of waiters.
//
//	backoff := retry.Backoff{Min: time.Second, Max: time.Minute}
//	for try(ctx) != nil {
//		if !backoff.Wait(ctx) {
//			return ctx.Err()
//		}
//	}
package retry

import (
	"context"
	"math/rand/v2"
	"time"
)

// Backoff yields delays that start at Min and double up to Max. It is not safe for concurrent use.
type Backoff struct {
	Min time.Duration // the first delay, even if it exceeds Max; must be positive
	Max time.Duration // the limit of all later delays; may be changed between calls

	last time.Duration // zero before the first delay
}

// Next returns the next delay.
func (b *Backoff) Next() time.Duration {
	if b.last == 0 {
		b.last = b.Min
	} else {
		b.last = min(2*b.last, b.Max)
	}
	return b.last
}

// Wait sleeps for the next delay. It returns false if ctx ends first.
func (b *Backoff) Wait(ctx context.Context) bool { return Sleep(ctx, b.Next()) }

// Reset makes the next delay Min again.
func (b *Backoff) Reset() { b.last = 0 }

// Jitter returns a random delay from d/2 to d, so that clients that failed together do not retry together.
func Jitter(d time.Duration) time.Duration {
	half := max(d/2, 0)
	return half + rand.N(half+1)
}

// Sleep waits for d. It returns false if ctx ends first.
func Sleep(ctx context.Context, d time.Duration) bool { return SleepOrWake(ctx, d, nil) }

// SleepOrWake waits for d, or until it receives from wake. It returns false if ctx ends first.
func SleepOrWake(ctx context.Context, d time.Duration, wake <-chan struct{}) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-ctx.Done():
		return false
	case <-t.C:
	case <-wake:
	}
	return true
}
