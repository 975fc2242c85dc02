package agent

import "time"

const (
	// checkClockEvery is how often a waiting timer checks the wall clock. Timers use the monotonic clock, which stops
	// while the machine sleeps and ignores clock steps.
	checkClockEvery = 30 * time.Second
	// madeAhead is the largest ordinary skew. An SVID that begins further in the future was signed by a clock that was
	// ahead.
	madeAhead = time.Minute
	// setBack is how far the wall clock must step back before all renewal times are recomputed.
	setBack = 5 * time.Second
)

// wall returns the wall clock time, which decides expiry. It strips the monotonic reading of time.Now, which
// comparisons would otherwise use.
func wall() time.Time { return time.Now().Round(0) }

// ahead reports whether a certificate that begins at notBefore was signed by a clock that was ahead.
func ahead(notBefore, now time.Time) bool { return notBefore.After(now.Add(madeAhead)) }

// verifyTime returns the time at which to verify a certificate: now, or notBefore if that is within the ordinary skew.
// The certificate will be valid before it matters, and an agent whose clock is a few seconds behind would otherwise get
// none.
func verifyTime(notBefore, now time.Time) time.Time {
	if notBefore.After(now) && !ahead(notBefore, now) {
		return notBefore
	}
	return now
}

// stepped detects backward steps of the wall clock.
type stepped struct{ last time.Time }

// back reports whether the wall clock was set back since it was asked last.
func (s *stepped) back() bool {
	now := time.Now()
	defer func() { s.last = now }()
	return !s.last.IsZero() && now.Round(0).Sub(s.last.Round(0)) < now.Sub(s.last)-setBack
}

// rescheduleAll recomputes the renewal times after the wall clock was set back, because the old times would be too
// late. An SVID that now begins in the future is useless, and is renewed at once.
func (c *cache) rescheduleAll(now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range c.byKey {
		if w.refused != nil { // the step would prolong the cached refusal
			c.drop(w, w.refused.err)
		}
		if len(w.svids) == 0 {
			continue
		}
		w.renewAt = time.Time{}
		for i := range w.svids {
			s := &w.svids[i]
			at := renewRestored(s.NotBefore, s.NotAfter, now)
			if ahead(s.NotBefore, now) {
				at = now
			}
			if w.renewAt.IsZero() || at.Before(w.renewAt) {
				w.renewAt = at
			}
		}
		c.schedule(w, w.renewAt)
	}
}
