package agent

import (
	"context"
	"maps"
	"time"

	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/internal/task/retry"
)

const (
	clockStepEvery = 2 * time.Second  // how often the agent sees whether its clock was set
	restoreEvery   = 10 * time.Second // how often it reads the saved SVIDs again that were not valid yet
)

// runClock notifies programs when a root expires. After a clock step it also replaces the SVIDs that are invalid at the
// new time, because timers measure elapsed time and would wait until half-life.
func (a *Agent) runClock(ctx context.Context) error {
	var seen *trust.Served
	last, restored := a.clock.Read(), time.Now()
	for {
		seen = a.checkRootExpiry(seen, a.clock.Now())
		retry.Sleep(ctx, clockStepEvery)
		if ctx.Err() != nil {
			return nil
		}
		now := a.clock.Read()
		if by := now.JumpSince(last); by.Abs() > clock.MinJump {
			a.clockWasSet(by)
		}
		last = now
		if time.Since(restored) >= restoreEvery {
			a.store.RestoreEarly(a.bundles.Load(), a.clock.Now())
			restored = time.Now()
		}
	}
}

// sleep waits between attempts. A jump of the clock ends the wait, because a wrong clock may have caused the failure.
func (a *Agent) sleep(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-a.clockJumped.Changed():
	case <-ctx.Done():
	}
}

func (a *Agent) clockWasSet(by time.Duration) {
	if by < 0 {
		a.log.Warn("the clock was set back: replacing the SVIDs that are not valid at the new time",
			"by", by.Round(time.Second))
		a.cache.ClockSetBack(-by, a.clock.Now())
	} else {
		a.log.Warn("the time jumped forward, after a suspend or a clock step: renewing the SVIDs that are now due",
			"by", by.Round(time.Second))
	}
	if o := a.own.Load(); o != nil { // the renewal also measures the skew again
		a.renewOwnBy(o, a.clock.Now())
	}
	a.clockJumped.Notify()
	a.jwts.Purge()
	a.trustMu.Lock()
	defer a.trustMu.Unlock()
	if t := a.bundles.Load(); t != nil { // else no member was reached yet, and there is nothing to replace
		a.replaceDistrusted(t, turnPatience)
	}
	a.ownSooner.Notify() // renewals may be due at the new time
	a.cache.CheckTimers()
}

// checkRootExpiry notifies every stream when a root expires, and logs it. last is its previous result.
func (a *Agent) checkRootExpiry(last *trust.Served, now time.Time) *trust.Served {
	t := a.bundles.Load()
	if t == nil {
		return last
	}
	s := t.ServedAt(now)
	if last == nil {
		last = &trust.Served{}
	}
	if maps.Equal(s.Expired, last.Expired) { // setTrust reports all other changes
		return s
	}
	for td, n := range s.Expired {
		if last.Expired[td] == n {
			continue
		}
		if left := len(t.All[td].X509) - n; left > 0 {
			a.log.Info("some roots of a trust bundle have expired, so workloads now receive only the remaining roots",
				"trust_domain", td.Name(), "ended", n, "left", left)
		} else {
			a.log.Warn("every root of a bundle has expired: no SVID of that trust domain can be verified until a new "+
				"root arrives", "trust_domain", td.Name())
		}
	}
	a.store.TrustChanged()
	a.cache.BundlesChanged()
	return s
}
