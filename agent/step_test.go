package agent

import (
	"fmt"
	"testing"
	"time"
)

// After the clock was set back, SVIDs from the future are renewed at once, and the others at their half-life by the
// corrected clock.
func TestReckonAnew(t *testing.T) {
	now := wall()
	for name, row := range map[string]struct {
		begins, ends      time.Duration // from now
		earliest, renewed time.Duration
	}{
		"of tomorrow":     {24 * time.Hour, 25 * time.Hour, 0, 0},
		"of two clocks":   {20 * time.Second, time.Hour, 25 * time.Minute, 35 * time.Minute},
		"good":            {-time.Minute, 59 * time.Minute, 25 * time.Minute, 35 * time.Minute},
		"past half of it": {-50 * time.Minute, 10 * time.Minute, 0, 6 * time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			var c cache
			c.init(false)
			w := c.add(fmt.Sprint("w-", name))
			s := svidUnder("a", now.Add(row.ends))
			s.NotBefore = now.Add(row.begins)
			c.replace(w, append(w.svids, s))
			w.renewAt = now.Add(24*time.Hour + 30*time.Minute) // by the other clock
			c.schedule(w, w.renewAt)
			c.rescheduleAll(now)
			if got := w.renewAt.Sub(now); got < row.earliest || got > row.renewed || w.due.After(w.renewAt) {
				t.Errorf("renewed in %v, its timer in %v; want %v to %v",
					got, w.due.Sub(now), row.earliest, row.renewed)
			}
		})
	}
}

// Expiry uses the wall clock, because the monotonic clock stops while a machine sleeps.
func TestWallClockAlone(t *testing.T) {
	if now := wall(); now != now.Round(0) {
		t.Errorf("%v has a monotonic reading", now)
	}
	var s stepped
	for range 2 {
		if s.back() {
			t.Error("a clock that runs was set back")
		}
	}
	// Both clocks have run for an hour.
	s.last = time.Now().Add(-time.Hour)
	if s.back() {
		t.Error("an hour in which both clocks ran is no step")
	}
}
