package audit

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestGroupWaitsOnlyWhileCallersArrive(t *testing.T) {
	const apart = gatherTime * 9 / 10
	for _, c := range []struct {
		expected, come int
		waits          time.Duration
		vain           bool
	}{
		{1, 1, 0, false},
		{8, 1, gatherTime, true},
		{8, 2, 2 * gatherTime, true},
		{4, 4, 3 * apart, false},
		{8, 8, gatherRounds * gatherTime, true},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := &Log{timer: time.NewTimer(time.Hour), complete: make(chan struct{}, 1), expected: c.expected}
			_ = l.enqueue(&call{})
			for i := 1; i < c.come; i++ {
				defer time.AfterFunc(time.Duration(i)*apart, func() { _ = l.enqueue(&call{}) }).Stop()
			}
			start := time.Now()
			if vain := l.gather(); vain != c.vain || time.Since(start) != c.waits {
				t.Errorf("%+v: %v after %v", c, vain, time.Since(start))
			}
		})
	}
}
