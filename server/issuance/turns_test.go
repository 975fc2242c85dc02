package issuance

import (
	"context"
	"errors"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

func TestBatchesTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all, begun := newTurns(), time.Now()
		take := func(ctx context.Context, after time.Duration, want error) func() {
			t.Helper()
			end, err := all.take(ctx, identity.MaxBatch)
			if !errors.Is(err, want) || time.Since(begun) != after {
				t.Fatalf("%v after %v, want %v after %v", err, time.Since(begun), want, after)
			}
			return end
		}
		var ends []func()
		for range turnRoom * runtime.GOMAXPROCS(0) / (identity.MaxBatch + callWeight) {
			ends = append(ends, take(t.Context(), 0, nil))
		}
		leaves, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()
		take(leaves, time.Millisecond, context.DeadlineExceeded)
		ends[0]()
		ends = append(ends, take(t.Context(), time.Millisecond, nil))
		ends = append(ends, take(t.Context(), turnLasts, nil)) // the others are stuck
		for _, end := range ends {
			end() // a second release would panic
		}
	})
}
