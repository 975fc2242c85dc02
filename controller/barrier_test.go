package controller

import (
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestBarrier(t *testing.T) {
	const ms = time.Millisecond
	for name, c := range map[string]struct{ takes, returns []time.Duration }{
		"alone":    {[]time.Duration{5 * ms}, []time.Duration{5 * ms}},
		"together": {[]time.Duration{ms, 9 * ms, 5 * ms}, []time.Duration{9 * ms, 9 * ms, 9 * ms}},
		"one hangs": {
			[]time.Duration{ms, 5 * ms, time.Hour}, []time.Duration{ms + barrierTime, ms + barrierTime, time.Hour},
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			var b barrier
			for range 2 { // the next group starts afresh
				var wg sync.WaitGroup
				began, got := time.Now(), make([]time.Duration, len(c.takes))
				for i, takes := range c.takes {
					wg.Go(func() {
						own := errors.New("its own result")
						if err := b.do(func() error { time.Sleep(takes); return own }); !errors.Is(err, own) {
							t.Errorf("%s: call %d returns %v", name, i, err)
						}
						got[i] = time.Since(began)
					})
				}
				if wg.Wait(); !slices.Equal(got, c.returns) {
					t.Errorf("%s: the calls return after %v, want %v", name, got, c.returns)
				}
			}
		})
	}
}
