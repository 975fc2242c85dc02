package cache

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/identity"
)

// After the clock was set back, SVIDs from the future are renewed at once, and the others at their half-life by the
// corrected clock.
func TestRescheduleAfterClockStep(t *testing.T) {
	now := clock.Now()
	for name, row := range map[string]struct {
		begins, ends      time.Duration // from now
		earliest, renewed time.Duration
	}{
		"of tomorrow":     {24 * time.Hour, 25 * time.Hour, 0, 0},
		"of two clocks":   {20 * time.Second, time.Hour, 0, 0},
		"good":            {-time.Minute, 59 * time.Minute, 25 * time.Minute, 35 * time.Minute},
		"past half of it": {-50 * time.Minute, 10 * time.Minute, 0, 6 * time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			c := New(Config{})
			w := c.add(fmt.Sprint("w-", name))
			s := svidUnder("a", now.Add(row.ends))
			s.NotBefore = now.Add(row.begins)
			c.replace(w, append(w.svids, s))
			w.renewAt = now.Add(24*time.Hour + 30*time.Minute) // by the other clock
			c.schedule(w, w.renewAt)
			c.ClockSetBack(time.Hour, now)
			if got := w.renewAt.Sub(now); got < row.earliest || got > row.renewed || w.due.After(w.renewAt) {
				t.Errorf("renewed in %v, its timer in %v; want %v to %v",
					got, w.due.Sub(now), row.earliest, row.renewed)
			}
		})
	}
}

// The clock may be set back by an hour just after a refusal.
func TestRefusalsAreForgottenWithTheClock(t *testing.T) {
	c := New(Config{})
	c.refuse("web", "", identity.ErrDenied, clock.Now().Add(time.Hour))
	c.ClockSetBack(time.Hour, clock.Now())
	if len(c.byKey) != 0 {
		t.Error("it is refused for an hour")
	}
}

// issue completes a request for the workload "web" with an SVID of one hour, decided at revision 10.
func issue(c *Cache, now time.Time) *Workload {
	w, f, _ := c.Find("web", now, false)
	svids := []identity.X509SVID{svidUnder("a", now.Add(time.Hour))}
	c.FinishFlight(w, f, "web", &Result{SVIDs: svids, Revision: 10}, now)
	return w
}

func attach(t *testing.T, c *Cache, w *Workload) {
	t.Helper()
	if err := c.Attach(w, &Stream{}); err != nil {
		t.Fatal(err)
	}
}

func TestFind(t *testing.T) {
	now := clock.Now()
	for name, row := range map[string]struct {
		after           time.Duration
		offline, cached bool
	}{
		"fresh":                   {time.Minute, false, true},
		"past half-life":          {40 * time.Minute, false, false},
		"past half-life, offline": {40 * time.Minute, true, true},
		"expired, offline":        {time.Hour, true, false},
	} {
		c := New(Config{})
		issue(c, now)
		_, f, mine := c.Find("web", now.Add(row.after), row.offline)
		if (f == nil) != row.cached || mine == row.cached {
			t.Errorf("%s: flight %v, mine: %v", name, f, mine)
		}
		if _, again, mine := c.Find("web", now.Add(row.after), row.offline); again != f || mine {
			t.Errorf("%s: a second caller makes its own request", name)
		}
	}
}

func TestOnlyARefusalEndsAnIdentity(t *testing.T) {
	now := clock.Now()
	for answer, keeps := range map[error]bool{
		identity.ErrUnavailable: true,
		identity.ErrDenied:      false,
		fmt.Errorf("%w: %w", identity.ErrUnauthenticated, identity.ErrWrongTime): true,
	} {
		c := New(Config{})
		w := issue(c, now)
		c.FinishFlight(w, c.BeginRenewal(w), "web", &Result{Err: answer}, now)
		if c.Usable(w, now) != keeps {
			t.Errorf("after %q the SVID is served: %v", answer, !keeps)
		}
	}
}

func TestChangeNeedsACurrentResponse(t *testing.T) {
	now := clock.Now()
	for revision, confirms := range map[uint64]bool{19: false, 20: true} {
		c := New(Config{})
		w := issue(c, now)
		attach(t, c, w)
		c.EntriesChanged([]uint64{c.TakeWatch(1).Set[0].Handle}, 20, now)
		if c.Usable(w, now) {
			t.Error("the old SVID is served after a change")
		}
		c.FinishFlight(w, c.BeginRenewal(w), "web", &Result{SVIDs: w.svids, Revision: revision}, now)
		c.expire(now.Add(ChangedGrace))
		if _, gone := c.EpochOf(w); c.Usable(w, now) != confirms || (gone == nil) != confirms {
			t.Errorf("after a response at revision %d: %v", revision, gone)
		}
	}
}

// Run renews only for a connected caller. Expired SVIDs and refusals leave nothing behind.
func TestRun(t *testing.T) {
	for _, connected := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			c := New(Config{})
			if w := issue(c, clock.Now()); connected {
				attach(t, c, w)
			}
			c.refuse("other", "", identity.ErrDenied, clock.Now())
			ctx, cancel := context.WithTimeout(t.Context(), time.Hour+time.Second)
			defer cancel()
			var renewed atomic.Bool
			err := c.Run(ctx, func(int) {},
				func(context.Context, *Workload) { renewed.Store(true) })
			if err != nil || renewed.Load() != connected {
				t.Errorf("connected: %v, renewed: %v, error: %v", connected, renewed.Load(), err)
			}
			if len(c.byKey)+len(c.byHandle)+len(c.timers) != 0 {
				t.Errorf("%d keys, %d handles and %d timers are left", len(c.byKey), len(c.byHandle), len(c.timers))
			}
		})
	}
}

// The first renewal after the clock was set back has failed. The next must come sooner than it would for a valid SVID.
func TestClockWasSetAfterATry(t *testing.T) {
	c, now := New(Config{}), clock.Now()
	w := issue(c, now)
	attach(t, c, w)
	w.svids[0].NotBefore, w.svids[0].NotAfter = now.Add(24*time.Hour), now.Add(48*time.Hour)
	w.renewAt = now.Add(-time.Second)
	c.schedule(w, now.Add(time.Minute))
	c.ReplaceDistrusted(&trust.Bundles{}, now, 1)
	if due := c.expire(now); len(due) != 1 {
		t.Errorf("it is renewed in %v", w.due.Sub(now))
	}
}
