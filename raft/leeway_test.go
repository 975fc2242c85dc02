package raft

import (
	"context"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
)

func testLeeway() *leeway {
	return newLeeway(Config{HeartbeatTimeout: time.Second, MaxHeartbeatTimeout: 4 * time.Second})
}

func TestLeewayFollowsDelays(t *testing.T) {
	t.Parallel()
	const ms, hold = time.Millisecond, holdTimeouts * time.Second
	l, now := testLeeway(), time.Now()
	for _, step := range []struct {
		what               string
		after, delay, want time.Duration
	}{
		{"a network's usual delay", 0, 100 * ms, time.Second},
		{"an outage", 0, 5 * time.Second, time.Second},
		{"a late heartbeat", 0, 200 * ms, 1600 * ms},
		{"a very late one", 0, 2 * time.Second, 4 * time.Second},
		{"one that needs over half of the timeout", hold - ms, 300 * ms, 4 * time.Second},
		{"one that needs less", hold - ms, 200 * ms, 4 * time.Second},
		{"calm", ms, 0, 2 * time.Second},
		{"more calm", hold, 0, time.Second},
		{"a year", 365 * 24 * time.Hour, 0, time.Second},
	} {
		now = now.Add(step.after)
		l.observe(step.delay, now)
		next := l.relax(now)
		if got := l.current(); got != step.want || next.IsZero() != (got == time.Second) {
			t.Fatalf("after %s: timeout %v, want %v; next look at %v", step.what, got, step.want, next)
		}
	}
}

// delayed is a connection whose writes arrive late.
type delayed struct {
	net.Conn
	ctx context.Context
	by  *atomic.Int64
}

func (d delayed) Write(b []byte) (int, error) {
	retry.Sleep(d.ctx, time.Duration(d.by.Load()))
	return d.Conn.Write(b)
}

// delayRequests delays what a member sends on the connections that it makes.
func delayRequests(t *testing.T, c *Config, by *atomic.Int64) {
	dial := c.Dial
	c.Dial = func(ctx context.Context, id, address string) (net.Conn, error) {
		conn, err := dial(ctx, id, address)
		if err != nil {
			return nil, err
		}
		return delayed{conn, t.Context(), by}, nil
	}
}

// Heartbeats come later and later, in the end later than the timeout. The leader stays, until it is cut off.
func TestLateHeartbeatsStartNoElection(t *testing.T) {
	t.Parallel()
	var delay atomic.Int64
	c := newCluster(t, 3, func(c *Config) {
		c.HeartbeatTimeout, c.MaxHeartbeatTimeout, c.RPCTimeout = time.Second, 8*time.Second, patience
		delayRequests(t, c, &delay)
	})
	leader := c.leader()
	term := leader.raft.CurrentTerm()
	allWait := func(least time.Duration) {
		t.Helper()
		eventually(t, "all wait for "+least.String(), func() bool {
			return !slices.ContainsFunc(c.members, func(m *member) bool {
				return m.raft.ReloadableConfig().ElectionTimeout < least
			})
		})
	}
	delay.Store(int64(500 * time.Millisecond))
	allWait(3 * time.Second)
	delay.Store(int64(1600 * time.Millisecond))
	allWait(8 * time.Second)
	c.propose(leader, "late")
	if got := leader.raft.CurrentTerm(); got != term || !leader.IsLeader() {
		t.Errorf("the term went from %d to %d; the leader still leads: %v", term, got, leader.IsLeader())
	}
	if got := leader.raft.ReloadableConfig().HeartbeatTimeout; got != time.Second {
		t.Errorf("the leader paces its heartbeats for a timeout of %v", got)
	}

	delay.Store(0)
	others := c.others(leader)
	for _, m := range others {
		c.net.set(true, leader.name, m.name)
	}
	eventually(t, "the leader that is cut off steps down", func() bool { return leader.raft.State() != hraft.Leader })
	c.propose(others[0], "after")
}

func TestOnlyVoterLeadsWithoutTimeout(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(c *Config) { c.HeartbeatTimeout = time.Hour })
	c.propose(c.leader(), "at once")
}

// By itself raft takes up to three timeouts, and in most rounds more than the one and a half that are allowed here.
func TestSilentLeaderIsNoticedSoonAfterTheTimeout(t *testing.T) {
	for round := range 20 {
		synctest.Test(t, func(t *testing.T) {
			n := &Node{ctx: t.Context(), leeway: testLeeway(), log: testLog(t)}
			conf, logs, snapshots := hraft.DefaultConfig(), hraft.NewInmemStore(), hraft.NewInmemSnapshotStore()
			conf.LocalID, conf.LogOutput = "follower", io.Discard
			address, transport := hraft.NewInmemTransport("follower")
			_, leader := hraft.NewInmemTransport("leader")
			leader.Connect(address, transport)
			err := hraft.BootstrapCluster(conf, logs, logs, snapshots, transport, hraft.Configuration{
				Servers: []hraft.Server{{ID: "follower", Address: address}, {ID: "leader", Address: "leader"}},
			})
			if err != nil {
				t.Fatal(err)
			}
			if n.raft, err = hraft.NewRaft(conf, &hraft.MockFSM{}, logs, logs, snapshots, transport); err != nil {
				t.Fatal(err)
			}
			defer func() { _ = n.raft.Shutdown().Error() }()
			go n.followLeeway()
			beat := &hraft.AppendEntriesRequest{Term: 2, RPCHeader: hraft.RPCHeader{
				ProtocolVersion: conf.ProtocolVersion, ID: []byte("leader"), Addr: []byte("leader"),
			}}
			for range round + 1 {
				time.Sleep(n.leeway.least / 10)
				var answer hraft.AppendEntriesResponse
				if err := leader.AppendEntries("follower", address, beat, &answer); err != nil {
					t.Fatal(err)
				}
			}
			time.Sleep(n.leeway.least - 1)
			if _, id := n.raft.LeaderWithID(); id != "leader" {
				t.Fatalf("round %d: the leader is given up before the timeout", round)
			}
			time.Sleep(n.leeway.least / 2)
			if _, id := n.raft.LeaderWithID(); id != "" {
				t.Fatalf("round %d: the silent leader is still followed", round)
			}
		})
	}
}
