package agent

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

// afterOutage runs an agent of a cluster with so many agents, and stops its members for two minutes. It returns with
// two new members, once the agent has dialled one of them. prepare changes these members before that.
func afterOutage(t *testing.T, agents uint32, prepare func(*member)) (*Agent, []*member, *atomic.Int32) {
	c := newCluster(t)
	c.agents = agents
	c.memoryMember("a")
	c.memoryMember("b")
	c.grant("web", web())
	cfg := c.config()
	dial, dials, dialled := cfg.Dial, new(atomic.Int32), make(chan struct{}, 1)
	var back atomic.Bool
	cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
		if back.Load() {
			dials.Add(1)
			wake(dialled)
		}
		return dial(ctx, addr)
	}
	a := run(t, cfg)
	synctest.Wait()
	c.away()
	time.Sleep(2 * time.Minute)
	c.locked(func() { c.members = nil })
	members := []*member{c.memoryMember("a"), c.memoryMember("b")}
	for _, m := range members {
		m.set(func() { prepare(m) })
	}
	back.Store(true)
	<-dialled
	synctest.Wait()
	return a.Agent, members, dials
}

func TestRushWaitsForASlowCall(t *testing.T) {
	for name, tt := range map[string]struct {
		agents uint32
		after  time.Duration
		stays  bool
	}{
		"in the rush":     {5000, 0, true},
		"after the rush":  {5000, time.Minute, false},
		"a small cluster": {10, 0, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				slow := make(chan struct{})
				a, _, dials := afterOutage(t, tt.agents, func(m *member) { m.hangIssue, m.dead = slow, true })
				time.Sleep(tt.after)
				defer time.AfterFunc(2*callTimeout, func() { close(slow) }).Stop()
				_, err := a.Current(t.Context(), caller("web"))
				if stayed := dials.Load() == 1 && err == nil; stayed != tt.stays {
					t.Errorf("%d connections, error %v", dials.Load(), err)
				}
			})
		})
	}
}

func TestRushWaitsInOneQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, members, dials := afterOutage(t, 5000, func(m *member) { m.hangSync = true })
		time.Sleep(maxSlack)
		if n := dials.Load(); n != 1 {
			t.Errorf("the agent waits at %d members", n)
		}
		for _, m := range members { // the first one stays frozen for this agent
			m.set(func() { m.hangSync = false })
		}
		time.Sleep(2 * busyAfter)
		if a.Status().Member == "" {
			t.Error("the agent did not try the other member")
		}
	})
}

func TestNoKeyDuringAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		a := run(t, c.config())
		synctest.Wait()
		c.away()
		time.Sleep(time.Minute)
		for range cap(a.keygen) { // a caller that needs a key now waits until its deadline
			a.keygen <- struct{}{}
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := a.Current(ctx, caller("web")); !errors.Is(err, identity.ErrUnavailable) || ctx.Err() != nil {
			t.Errorf("got %v, deadline: %v", err, ctx.Err())
		}
	})
}
