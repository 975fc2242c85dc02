package agent

import (
	"context"
	"maps"
	"time"

	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/internal/retry"
)

const (
	clockStepEvery = 10 * time.Second // how often the agent sees whether its clock was set
	clockSet       = 5 * time.Second  // by how much at the least
)

// runClock notifies programs when a root expires. After a clock step it also replaces the SVIDs that are invalid at the
// new time, because timers measure elapsed time and would wait until half-life.
func (a *Agent) runClock(ctx context.Context) error {
	var seen *trust.Served
	for last := time.Now(); ; {
		seen = a.checkRootExpiry(seen, clock.Now())
		retry.Sleep(ctx, clockStepEvery)
		if ctx.Err() != nil {
			return nil
		}
		now := time.Now()
		if by := now.Round(0).Sub(last.Round(0)) - now.Sub(last); by.Abs() > clockSet {
			a.clockWasSet(by)
		}
		last = now
		a.store.RestoreEarly(a.bundles.Load(), clock.Now())
	}
}

func (a *Agent) clockWasSet(by time.Duration) {
	a.log.Warn("the clock was changed: replacing the SVIDs that are not valid at the new time",
		"by", by.Round(time.Second))
	a.skew.Stepped(by)
	a.jwts.Purge()
	a.trustMu.Lock()
	defer a.trustMu.Unlock()
	if t := a.bundles.Load(); t != nil { // else no member was reached yet, and there is nothing to replace
		a.replaceDistrusted(t, a.taintStretch())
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
