package footprint

import (
	"context"
	"runtime"
	"testing"
	"testing/synctest"
	"time"
)

func TestOneCoreOnlyWhenItIsPlenty(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		begin := time.Now()
		busyForFive := func() time.Duration { return min(time.Since(begin), 5*time.Second) }
		if !awaitQuiet(t.Context(), busyForFive) || time.Since(begin) != 6*time.Second {
			t.Errorf("quiet after %s, want the first idle second", time.Since(begin))
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if awaitQuiet(ctx, func() time.Duration { return time.Since(begin) }) {
			t.Error("a process that always uses a core counts as quiet")
		}
	})
}

func TestAllCoresOnlyWhenOneIsFull(t *testing.T) {
	for name, tc := range map[string]struct {
		times [][2]float64 // idle and total at each collection
		full  bool
	}{
		"load after a long rest":          {[][2]float64{{5, 10}, {905, 910}, {905.01, 910.2}}, true},
		"many short periods add up":       {[][2]float64{{5, 10}, {5, 10.02}, {5, 10.04}, {5, 10.06}}, true},
		"half in use":                     {[][2]float64{{5, 10}, {5.5, 11}, {6, 12}}, false},
		"a moment of load":                {[][2]float64{{5, 10}, {5, 10.01}, {6, 11.1}}, false},
		"the load before it had one core": {[][2]float64{{0, 10}, {1, 11}}, false},
	} {
		ctx, cancel := context.WithCancel(t.Context())
		collected, left := make(chan struct{}, len(tc.times)), tc.times
		for range left {
			collected <- struct{}{}
		}
		full := awaitFull(ctx, collected, func() (idle, total float64) {
			now := left[0]
			if left = left[1:]; len(left) == 0 {
				cancel()
			}
			return now[0], now[1]
		})
		if full != tc.full || len(left) > 0 {
			t.Errorf("%s: full is %v with %d collections to come", name, full, len(left))
		}
		cancel()
	}
}

var garbage []byte

// The real runtime: an idle process is narrowed, and load widens it.
func TestAdaptCores(t *testing.T) {
	t.Setenv("GOMAXPROCS", "")
	if runtime.SetDefaultGOMAXPROCS(); runtime.GOMAXPROCS(0) == 1 {
		t.Skip("there is only one core")
	}
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan struct{})
	go func() { AdaptCores(ctx); close(ended) }()
	for tick := time.Tick(10 * time.Millisecond); runtime.GOMAXPROCS(0) > 1; {
		<-tick
	}
	for runtime.GOMAXPROCS(0) == 1 {
		garbage = make([]byte, 1<<10)
	}
	cancel()
	<-ended
	if runtime.GOMAXPROCS(0) == 1 {
		t.Error("the process was left on one core")
	}
}
