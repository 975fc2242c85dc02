package server

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// TestKeeper: a failed write is reported and retried until it succeeds.
func TestKeeper(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		var tries, written atomic.Int32
		var full atomic.Bool
		k := newKeeper(func() error {
			tries.Add(1)
			if full.Load() {
				return errors.New("no space left on device")
			}
			return nil
		}, slog.New(slog.DiscardHandler))
		done := make(chan error, 1)
		go func() { done <- k.run(ctx, func() { written.Add(1) }) }()
		is := func(wantTries, wantWritten int32, says string) {
			t.Helper()
			synctest.Wait()
			if said := strings.Join(k.troubles(), "\n"); tries.Load() != wantTries || written.Load() != wantWritten ||
				(said == "") != (says == "") || !strings.Contains(said, says) {
				t.Errorf("%d tries, %d written, says %q; want %d, %d, %q",
					tries.Load(), written.Load(), said, wantTries, wantWritten, says)
			}
		}
		time.Sleep(time.Hour)
		is(0, 0, "")
		k.changed()
		is(1, 1, "")
		full.Store(true)
		k.changed()
		is(2, 1, "no space left on device")
		time.Sleep(3*keepAgain + time.Second)
		is(5, 1, "Check the disk of data_dir")
		full.Store(false)
		time.Sleep(keepAgain)
		is(6, 2, "")
		time.Sleep(time.Hour)
		is(6, 2, "")
		k.changed()
		cancel()
		if err := <-done; err != nil || tries.Load() != 7 {
			t.Errorf("%d tries at the end, %v", tries.Load(), err)
		}
	})
}
