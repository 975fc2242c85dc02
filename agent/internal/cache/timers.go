package cache

import (
	"container/heap"
	"context"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

const (
	renewWorkers     = 32               // renewals that collect evidence at once
	checkFlightEvery = 10 * time.Second // the timer of a workload whose request is pending
	// ChangedGrace is how long a workload keeps its streams after its entries changed, if no member confirms it.
	ChangedGrace = 10 * time.Second
	ChangedRetry = 200 * time.Millisecond // between requests during that grace period
)

// timers is a heap of workloads by due.
type timers []*Workload

func (t timers) Len() int           { return len(t) }
func (t timers) Less(i, j int) bool { return t[i].due.Before(t[j].due) }
func (t timers) Swap(i, j int)      { t[i], t[j] = t[j], t[i]; t[i].index, t[j].index = i, j }

// Push and Pop are for container/heap.
func (t *timers) Push(x any) { w := x.(*Workload); w.index = len(*t); *t = append(*t, w) }

// Pop is for container/heap.
func (t *timers) Pop() any {
	old := *t
	w := old[len(old)-1]
	old[len(old)-1] = nil
	*t = old[:len(old)-1]
	w.index = -1
	return w
}

// schedule sets the workload's one timer: to at, or sooner if an SVID or the grace after a change ends before.
func (c *Cache) schedule(w *Workload, at time.Time) {
	if w.gone != nil {
		return
	}
	if e := w.expires(); !e.IsZero() && e.Before(at) {
		at = e
	}
	if !w.changedAt.IsZero() && w.changedAt.Add(ChangedGrace).Before(at) {
		at = w.changedAt.Add(ChangedGrace)
	}
	w.due = at
	if w.index < 0 {
		heap.Push(&c.timers, w)
	} else {
		heap.Fix(&c.timers, w.index)
	}
	if w.index == 0 {
		c.rearm.Notify()
	}
}

// next is when the first timer is due; zero: there is none.
func (c *Cache) next() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.timers) == 0 {
		return time.Time{}
	}
	return c.timers[0].due
}

// expire handles every timer that is due. It drops expired workloads, and returns those that need a renewal.
func (c *Cache) expire(now time.Time) (renew []*Workload) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for len(c.timers) > 0 && !now.Before(c.timers[0].due) {
		w := c.timers[0]
		if w.Refusal != nil {
			c.drop(w, w.Refusal.Err)
			continue
		}
		if len(w.svids) > 0 && !now.Before(w.expires()) {
			// The first SVID is the default. Without it, programs would take the next one and so change their identity.
			if !now.Before(w.svids[0].NotAfter) {
				c.drop(w, fmt.Errorf("%w: the SVID has expired and no member could renew it", identity.ErrUnavailable))
				continue
			}
			issued := w.watchedSVIDs()
			c.keepOnly(w, slices.DeleteFunc(slices.Clone(w.svids), func(s identity.X509SVID) bool {
				return !now.Before(s.NotAfter)
			}))
			w.beforeExpiry = issued
			c.watch(w)
		}
		switch {
		case !w.changedAt.IsZero() && !now.Before(w.changedAt.Add(ChangedGrace)):
			c.drop(w, fmt.Errorf("%w: the agent stopped serving this workload's SVIDs. Its registration entries have "+
				"changed, and no member could confirm its identity within %v. Check the agent's connection to the "+
				"members",
				identity.ErrUnavailable, ChangedGrace))
		case !w.changedAt.IsZero() && len(w.streams) == 0 && w.flight == nil:
			c.drop(w, fmt.Errorf("%w: the workload's registration entries have changed. Request the SVID again",
				identity.ErrUnavailable))
		case w.flight != nil: // FinishFlight sets the next timer
			c.schedule(w, now.Add(checkFlightEvery))
		case len(w.streams) == 0: // no renewal: the next caller makes a new request
			c.schedule(w, w.expires())
		case w.queued: // a second copy would only add work for an agent that is already slow
			w.unasked = true // it is due again, so it must not lose its turn over an earlier request
			c.schedule(w, now.Add(ChangedRetry))
		default:
			w.queued, w.unasked = true, true
			renew = append(renew, w)
			c.schedule(w, c.retryAt(w, now)) // in case the renewal fails
		}
	}
	return renew
}

// Run expires SVIDs, and calls renew for each workload that is due, until ctx ends. It calls expect with the number
// of renewals that are about to begin, and with -1 after each, so that their requests can share a batch.
func (c *Cache) Run(ctx context.Context, expect func(int), renew func(context.Context, *Workload)) error {
	var workers errgroup.Group
	workers.SetLimit(renewWorkers)
	defer func() { _ = workers.Wait() }()
	timer := time.NewTimer(time.Hour)
	defer timer.Stop()
	var waiting []*Workload // for a worker
	for {
		due := c.expire(c.cfg.Clock.Now())
		expect(len(due))
		waiting = append(waiting, due...)
		for len(waiting) > 0 {
			w := waiting[0]
			if !workers.TryGo(func() error { c.renewQueued(ctx, w, renew); expect(-1); return nil }) {
				break
			}
			waiting = waiting[1:]
		}
		wait := clock.CheckEvery
		if next := c.next(); !next.IsZero() {
			wait = min(wait, next.Sub(c.cfg.Clock.Now()))
		}
		if len(waiting) > 0 {
			wait = min(wait, 5*time.Millisecond)
		}
		timer.Reset(max(wait, 0))
		select {
		case <-ctx.Done():
			return nil
		case <-timer.C:
		case <-c.rearm:
		}
	}
}

// renewQueued calls renew, unless a caller has made a request while the workload was waiting.
func (c *Cache) renewQueued(ctx context.Context, w *Workload, renew func(context.Context, *Workload)) {
	c.mu.Lock()
	needed := w.unasked && w.gone == nil
	c.mu.Unlock()

	if needed {
		renew(ctx, w)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	w.queued = false
}

// CheckTimers makes Run compare its timers with the clock again.
func (c *Cache) CheckTimers() { c.rearm.Notify() }

// ClockSetBack recomputes the renewal times after the wall clock was set back, because the old times would be too
// late. An SVID that now begins in the future is useless, and is renewed at once.
//
// The step never lengthens the wait for a renewal. A program may have measured the SVID's remaining life by the old
// time and set a timer, and it needs the next SVID before that timer fires.
func (c *Cache) ClockSetBack(by time.Duration, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range c.byKey {
		if w.Refusal != nil { // the step would prolong the cached refusal
			c.drop(w, w.Refusal.Err)
		}
		if len(w.svids) == 0 {
			continue
		}
		w.renewAt = w.renewAt.Add(-by)
		if !w.changedAt.IsZero() { // keep asking, and let the grace period start no later than now
			w.changedAt, w.renewAt = times.Earlier(w.changedAt, now), now
		}
		if w.edit != nil {
			w.edit.at, w.renewAt = now, now
		}
		if w.late != nil {
			w.late.retryAt = now
		}
		w.keepNone()
		for i := range w.svids {
			s := &w.svids[i]
			at := clock.RenewRestored(s.NotBefore, s.NotAfter, now)
			if s.NotBefore.After(now) {
				at = now
			}
			w.renewAt = times.Earlier(w.renewAt, at)
		}
		c.schedule(w, w.renewAt)
	}
}

// UntilFirstLoss is the time, up to limit, until a workload loses a live SVID unless a member answers.
func (c *Cache) UntilFirstLoss(now time.Time, limit time.Duration) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range c.byKey {
		if len(w.streams) == 0 && w.flight == nil { // nobody wants it renewed
			continue
		}
		for _, end := range []time.Time{w.expires(), w.changedAt.Add(ChangedGrace)} {
			if end.After(now) {
				limit = min(limit, end.Sub(now))
			}
		}
	}
	return limit
}
