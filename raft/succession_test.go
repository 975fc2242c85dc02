package raft

import (
	"context"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"
)

// neverTimeOut keeps raft's own elections out of a test.
func neverTimeOut(t *testing.T, c *cluster) {
	t.Helper()
	for _, m := range c.members {
		conf := m.raft.ReloadableConfig()
		conf.ElectionTimeout = time.Hour
		if m.raft.State() != hraft.Leader { // the leader derives the pace of its heartbeats from it
			conf.HeartbeatTimeout = time.Hour
		}
		if err := m.raft.ReloadConfig(conf); err != nil {
			t.Fatal(err)
		}
	}
}

// patient leaves a starved machine the time to ask the others. No leeway undoes neverTimeOut.
func patient(c *Config) { c.HeartbeatTimeout, c.MaxHeartbeatTimeout = time.Second, time.Second }

func TestDeadLeaderIsReplacedWithoutTimeout(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, patient)
	old := c.leader()
	c.propose(old, "before")
	neverTimeOut(t, c)
	term := old.raft.CurrentTerm()
	old.crash()
	c.members = c.others(old)
	c.propose(c.members[0], "after")
	c.same("before", "after")
	if got := c.leader().raft.CurrentTerm(); got != term+1 {
		t.Errorf("term %d after %d: the votes were split", got, term)
	}
}

// A member that a firewall rejects takes the leader for dead. It is no majority, so it must not raise the term.
func TestOneRefusedMemberStartsNoElection(t *testing.T) {
	t.Parallel()
	var rejected atomic.Pointer[[2]string]
	c := newCluster(t, 3, func(c *Config) {
		patient(c)
		dial, self := c.Dial, c.ID
		c.Dial = func(ctx context.Context, id, address string) (net.Conn, error) {
			if p := rejected.Load(); p != nil && *p == pair(self, id) {
				return nil, syscall.ECONNREFUSED
			}
			return dial(ctx, id, address)
		}
	})
	leader := c.leader()
	cut := c.others(leader)[0] // it would win a tie
	neverTimeOut(t, c)
	term := leader.raft.CurrentTerm()
	rejected.Store(new(pair(leader.name, cut.name)))
	c.net.set(true, leader.name, cut.name)
	eventually(t, "it finds the leader dead", func() bool { return cut.succession.lost.Load() == term })
	if cut.isSuccessor(within(t), leader.name, term) {
		t.Error("it would campaign alone")
	}
	rejected.Store(nil)
	c.net.set(false, leader.name, cut.name)
	eventually(t, "it hears the leader again", func() bool { return cut.succession.lost.Load() == 0 })
	if got := cut.raft.CurrentTerm(); got != term {
		t.Errorf("the term went from %d to %d", term, got)
	}
}

func TestSuccessor(t *testing.T) {
	t.Parallel()
	voter := func(id string, lost, lastTerm, last uint64) status {
		return status{ID: id, Lost: lost, LastTerm: lastTerm, Last: last}
	}
	for name, c := range map[string]struct {
		voters []status
		want   string
	}{
		"equal logs":                 {[]status{{}, voter("b", 7, 7, 9), voter("a", 7, 7, 9)}, "a"},
		"a longer log":               {[]status{{}, voter("b", 7, 7, 10), voter("a", 7, 7, 9)}, "b"},
		"a newer log":                {[]status{{}, voter("b", 7, 7, 5), voter("a", 7, 6, 9)}, "b"},
		"one still has its leader":   {[]status{{}, voter("b", 0, 7, 9), voter("a", 7, 7, 9)}, ""},
		"one lost an earlier leader": {[]status{{}, voter("b", 6, 7, 9), voter("a", 7, 7, 9)}, ""},
		"half is no majority":        {[]status{{}, {}, voter("b", 7, 7, 9), voter("a", 7, 7, 9)}, ""},
	} {
		if got := successor(c.voters, 7); got != c.want {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}
	}
}
