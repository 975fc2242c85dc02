package agent

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

// The node and its member share a clock, as in "countersign dev" or on one hypervisor.
func TestStepBackReplacesAnSVIDThatHasNotStarted(t *testing.T) {
	for _, by := range []time.Duration{5 * time.Second, 55 * time.Second, 10 * time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			m := c.memoryMember("a")
			c.grant("web", web())
			var ahead atomic.Int64
			ahead.Store(int64(by))
			a := runWithClock(t, c.config(), &ahead)
			idOf(t, a)
			m.signsAhead.Store(int64(by))
			watchUpdates(t, a.Agent, caller("web")).renewed()
			synctest.Wait()
			ahead.Store(0)
			m.signsAhead.Store(0)
			time.Sleep(2 * clockStepEvery)
			if got, want := asked(c, "web") > 1, by > identity.Backdate; got != want {
				t.Errorf("after a step back by %v, renewed = %t, want %t", by, got, want)
			}
			if starts := time.Until(current(t, a.Agent, caller("web")).SVIDs[0].NotBefore); starts > 0 {
				t.Errorf("after a step back by %v the SVID starts in %v, want one that is valid", by, starts)
			}
		})
	}
}

func TestHungMembersDoNotCostAConfirmedIdentity(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		members := []*member{c.memoryMember("a"), c.memoryMember("b"), c.memoryMember("c")}
		c.grant("web", web())
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, caller("web"))
		w.renewed()
		time.Sleep(time.Minute)
		first := a.Status().Member
		for _, m := range members {
			m.signsAhead.Store(int64(20 * time.Second))
			if m.addr != first {
				m.set(func() { m.hangIssue = make(chan struct{}) })
			}
		}
		c.grant("web", web())
		c.pushChanged(false)
		w.renewed()
		if at := a.Status().Member; at != first {
			t.Errorf("the agent is at %q, want it to stay at %s, which answers", at, first)
		}
	})
}

func TestStepBackKeepsAskingAfterAChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		c.grant("web", web())
		var ahead atomic.Int64
		ahead.Store(int64(3 * time.Second))
		w := watchUpdates(t, runWithClock(t, c.config(), &ahead).Agent, caller("web"))
		w.renewed()
		time.Sleep(time.Minute + time.Second/10)
		m.set(func() { m.lag = 1 })
		c.grant("web", web())
		c.pushChanged(false)
		time.Sleep(3 * time.Second)
		ahead.Store(0)
		time.Sleep(clockStepEvery)
		w.quiet()
		m.set(func() { m.lag = 0 })
		w.renewed()
	})
}

// A member whose clock was set back too cannot sign until it has made a new issuer.
func TestSVIDThatHasNotStartedIsRetriedSoon(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		c.grant("web", web())
		var ahead atomic.Int64
		ahead.Store(int64(time.Minute))
		a := runWithClock(t, c.config(), &ahead)
		idOf(t, a)
		m.signsAhead.Store(int64(time.Minute))
		w := watchUpdates(t, a.Agent, caller("web"))
		w.renewed()
		c.locked(func() { c.issueErr = identity.ErrUnavailable })
		ahead.Store(0)
		m.signsAhead.Store(0)
		time.Sleep(2 * clockStepEvery)
		w.quiet()
		c.locked(func() { c.issueErr = nil })
		began := time.Now()
		w.renewed()
		if took := time.Since(began); took > 10*time.Second {
			t.Errorf("the SVID was replaced %v after the member could sign again, want at most 10s", took)
		}
	})
}
