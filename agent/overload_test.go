package agent

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/connectivity"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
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
	dial, dials, dialled := cfg.Dial, new(atomic.Int32), retry.NewSignal()
	var back atomic.Bool
	cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
		if back.Load() {
			dials.Add(1)
			dialled.Notify()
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

func TestOverloadWaitsForASlowCall(t *testing.T) {
	for name, tt := range map[string]struct {
		agents uint32
		after  time.Duration
		stays  bool
	}{
		"during the storm": {5000, 0, true},
		"after the storm":  {5000, time.Minute, false},
		"a small cluster":  {10, 0, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				slow := make(chan struct{})
				a, _, dials := afterOutage(t, tt.agents, func(m *member) { m.hangIssue, m.dead = slow, true })
				time.Sleep(tt.after)
				defer time.AfterFunc(2*link.CallTimeout, func() { close(slow) }).Stop()
				_, err := a.Current(t.Context(), caller("web"))
				if stayed := dials.Load() == 1 && err == nil; stayed != tt.stays {
					t.Errorf("%d connections, error %v", dials.Load(), err)
				}
			})
		})
	}
}

// A taint, or a member that its agents take for dead, makes every member slow. Handshakes would make that worse.
func TestOverloadWithoutAnOutage(t *testing.T) {
	for name, tt := range map[string]struct {
		agents    uint32
		taint     bool
		wantDials int32
	}{
		"a taint":                    {5000, true, 1},
		"a taint in a small cluster": {10, true, 4},
		"slow members":               {5000, false, 2},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				slow := make(chan struct{})
				a, _, dials := afterOutage(t, tt.agents, func(m *member) { m.hangIssue, m.dead = slow, true })
				time.Sleep(time.Minute) // the reconnect storm after the outage is over
				if tt.taint {
					next := *a.bundles.Load()
					next.Ending = map[string]identity.Ending{"old": {ID: "old", Tainted: true, Spread: time.Minute}}
					a.setTrust(&next)
				}
				defer time.AfterFunc(2*link.CallTimeout, func() { close(slow) }).Stop()
				_, err := a.Current(t.Context(), caller("web"))
				synctest.Wait()
				if n := dials.Load(); n != tt.wantDials || (err == nil) != (tt.agents > 10) {
					t.Errorf("%d connections, error %v", n, err)
				}
			})
		})
	}
}

func TestOverloadWaitsInOneQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, members, dials := afterOutage(t, 5000, func(m *member) { m.hangSync = true })
		time.Sleep(link.MaxSlack)
		if n := dials.Load(); n != 1 {
			t.Errorf("the agent waits at %d members", n)
		}
		for _, m := range members { // the first one stays frozen for this agent
			m.set(func() { m.hangSync = false })
		}
		time.Sleep(2 * link.BusyAfter)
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

// TestOverloadSeenByASlowAdmission: an agent that knows of no outage and no fleet stays with a member that was slow
// before.
func TestOverloadSeenByASlowAdmission(t *testing.T) {
	for admission, stays := range map[time.Duration]bool{2 * link.BusyAfter: true, link.BusyAfter / 2: false} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			c.grant("web", web())
			m, slow := c.memoryMember("a"), make(chan struct{})
			m.set(func() { m.slowSync, m.hangIssue, m.dead = admission, slow, true })
			a := run(t, c.config())
			defer time.AfterFunc(2*link.CallTimeout, func() { close(slow) }).Stop()
			_, err := a.Current(t.Context(), caller("web"))
			m.set(func() {
				if stayed := m.hellos == 1 && err == nil; stayed != stays {
					t.Errorf("admitted after %v: %d connections, error %v", admission, m.hellos, err)
				}
			})
		})
	}
}

// stalledConn delivers nothing while its gate is shut, like a member that is too busy to answer pings.
type stalledConn struct {
	net.Conn
	gate *atomic.Pointer[chan struct{}]
}

func (c stalledConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if gate := c.gate.Load(); gate != nil && err == nil {
		<-*gate
	}
	return n, err
}

func TestOverloadKeepsIdleConnections(t *testing.T) {
	for overload, want := range map[time.Duration]bool{time.Minute: true, 0: false} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			c.memoryMember("a")
			cfg := c.config()
			var gate atomic.Pointer[chan struct{}]
			dial := cfg.Dial
			cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := dial(ctx, addr)
				return stalledConn{conn, &gate}, err
			}
			a := run(t, cfg)
			synctest.Wait()
			a.link.AdmittedAfter(overload)
			s, err := a.link.Connect(t.Context(), link.AttemptTimeout, a.link.Slack())
			if err != nil {
				t.Fatal(err)
			}
			defer s.Close()
			synctest.Wait()
			shut := make(chan struct{})
			gate.Store(&shut)
			time.Sleep(25 * time.Second)
			if kept := s.Conn.GetState() == connectivity.Ready; kept != want {
				t.Errorf("in an overload of %v the connection is %v", overload, s.Conn.GetState())
			}
			close(shut)
		})
	}
}

func TestOverloadLeavesTimeToFailOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		brief := web()
		brief.ttl = 12 * time.Second
		c.grant("web", web())
		c.grant("brief", brief)
		a := run(t, c.config())
		want := func(what string, slack time.Duration) {
			t.Helper()
			if got := a.link.Slack(); got != slack {
				t.Errorf("%s: slack %v, want %v", what, got, slack)
			}
		}
		current(t, a.Agent, caller("web"))
		a.link.AdmittedAfter(time.Minute)
		want("an SVID of an hour", link.MaxSlack)
		current(t, a.Agent, caller("brief"))
		want("a brief SVID that nobody watches", link.MaxSlack)
		go a.Updates(t.Context(), caller("brief"), func(*identity.Update) error { return nil })
		synctest.Wait()
		want("a brief SVID", brief.ttl/4)
		m.set(func() { m.hangIssue = make(chan struct{}) })
		c.pushChanged(false)
		synctest.Wait()
		want("changed entries", cache.ChangedGrace/4)
		a.link.SetFleetSize(10)
		want("a small cluster", 0)
	})
}

func TestOwnRenewalEndsWithItsSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		m.set(func() { m.hangRenew = true })
		a := run(t, c.config())
		synctest.Wait()
		// the agent does not close this session's connection
		s, err := a.link.Connect(t.Context(), link.AttemptTimeout, 0)
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		time.AfterFunc(time.Second, func() { s.StopSync() })
		begun := time.Now()
		if _, err := a.renewOwn(t.Context(), s); err == nil || time.Since(begun) != time.Second {
			t.Errorf("got %v after %v", err, time.Since(begun))
		}
	})
}

func TestOverloadFailsOverWithinTheCallersDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, _, dials := afterOutage(t, 5000, func(m *member) { m.dead = true })
		ctx, cancel := context.WithTimeout(t.Context(), link.MaxSlack/2)
		defer cancel()
		err := a.link.Call(ctx, a.link.Slack, func(ctx context.Context, _ *link.Session) error {
			if dials.Load() == 1 { // the first member is frozen
				<-ctx.Done()
			}
			return ctx.Err()
		})
		if err != nil {
			t.Error(err)
		}
	})
}

// No overload was announced here: the members are simply too slow for the renewals of a large fleet.
func TestRenewalsWaitForASlowMember(t *testing.T) {
	for agents, stays := range map[uint32]bool{5000: true, 10: false} {
		synctest.Test(t, func(t *testing.T) {
			a, members, dials := afterOutage(t, agents, func(*member) {})
			go a.Updates(t.Context(), caller("web"), func(*identity.Update) error { return nil })
			time.Sleep(2 * time.Minute)
			slow := make(chan struct{})
			for _, m := range members {
				m.set(func() { m.hangIssue, m.dead = slow, true })
			}
			renewNow(t, a, caller("web"))
			time.Sleep(2 * link.CallTimeout)
			close(slow)
			synctest.Wait()
			if stayed := dials.Load() == 1 && a.cache.Stats().Renewed == 1; stayed != stays {
				t.Errorf("%d agents: %d connections, %+v", agents, dials.Load(), a.cache.Stats())
			}
		})
	}
}

func TestPlannedMoveEndsWithItsSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, members, _ := afterOutage(t, 5000, func(*member) {})
		s, err := a.link.Connect(t.Context(), link.AttemptTimeout, 0)
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		for _, m := range members {
			m.set(func() { m.hangSync = true })
		}
		time.AfterFunc(time.Second, func() { s.StopSync() })
		begun := time.Now()
		if _, err := a.link.Reconnect(t.Context(), s, link.AttemptTimeout, false); err == nil ||
			time.Since(begun) != time.Second {
			t.Errorf("got %v after %v", err, time.Since(begun))
		}
	})
}

// dialThrough runs an agent of two members. wrap gets each of its connections, numbered from 1.
func dialThrough(t *testing.T, wrap func(n int32, conn net.Conn) net.Conn) (*Agent, *atomic.Int32) {
	c := newCluster(t)
	c.memoryMember("a")
	c.memoryMember("b")
	cfg := c.config()
	dial, dials := cfg.Dial, new(atomic.Int32)
	cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := dial(ctx, addr)
		if err != nil {
			return nil, err
		}
		return wrap(dials.Add(1), conn), nil
	}
	return run(t, cfg).Agent, dials
}

func TestAttestationWaitsLongerAtEachBusyMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, dials := dialThrough(t, func(_ int32, conn net.Conn) net.Conn {
			return &lateConn{conn, time.Now().Add(2 * link.AttemptTimeout)}
		})
		time.Sleep(3*link.AttemptTimeout + time.Millisecond)
		if own, _ := a.Own(); own == nil || dials.Load() != 3 { // the third is its session
			t.Errorf("attested: %v, after %d connections", own != nil, dials.Load())
		}
		time.Sleep(time.Minute)
	})
}

// The member shows its certificate and then freezes. No token was sent there, so the agent need not wait long.
func TestAttestationLeavesAHalfHandshake(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, dials := dialThrough(t, func(n int32, conn net.Conn) net.Conn {
			if n > 1 {
				return conn
			}
			return &helloOnly{Conn: conn}
		})
		time.Sleep(link.AttemptTimeout + time.Millisecond)
		if own, _ := a.Own(); own == nil {
			t.Errorf("not attested, after %d connections", dials.Load())
		}
		time.Sleep(time.Minute)
	})
}

// helloOnly is a connection that loses all but its first write.
type helloOnly struct {
	net.Conn
	wrote atomic.Bool
}

func (c *helloOnly) Write(b []byte) (int, error) {
	if c.wrote.Swap(true) {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

// lateConn is a connection to a member that has a line of handshakes.
type lateConn struct {
	net.Conn
	turn time.Time
}

func (c *lateConn) Read(b []byte) (int, error) {
	time.Sleep(time.Until(c.turn))
	return c.Conn.Read(b)
}

// All agents of a lost member move, so the next one is slow. To try the third as well would double the handshakes.
func TestMoveWaitsInOneQueue(t *testing.T) {
	for agents, want := range map[uint32]int32{5000: 1, 10: 2} {
		synctest.Test(t, func(t *testing.T) {
			a, members, dials := afterOutage(t, agents, func(*member) {})
			time.Sleep(2 * time.Minute)
			for _, m := range members {
				m.set(func() { m.slowSync = 2 * link.BusyAfter })
			}
			dials.Store(0)
			s, _ := a.link.Acquire(t.Context())
			a.link.Release(s)
			s.StopSync()
			time.Sleep(link.AttemptTimeout)
			if n := dials.Load(); n != want || a.Status().Member == "" {
				t.Errorf("%d agents: %d connections, and the agent is at %q", agents, n, a.Status().Member)
			}
		})
	}
}

func TestChangeDoesNotWaitForAPatientRenewal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, members, _ := afterOutage(t, 5000, func(*member) {})
		go a.Updates(t.Context(), caller("web"), func(*identity.Update) error { return nil })
		time.Sleep(2 * time.Minute)
		for _, m := range members {
			if m.addr == a.Status().Member {
				m.set(func() { m.hangIssue = make(chan struct{}) })
			}
		}
		renewNow(t, a, caller("web"))
		time.Sleep(time.Second)
		members[0].c.pushChanged(false)
		time.Sleep(cache.ChangedGrace + time.Second)
		if s := a.Status(); s.Streams != 1 || s.Renewed == 0 {
			t.Errorf("%d streams are left, %d workloads were renewed", s.Streams, s.Renewed)
		}
	})
}
