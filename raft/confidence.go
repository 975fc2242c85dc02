package raft

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

const (
	// A follower bears with a leader for the longest of leastPatience, patienceTimeouts heartbeat timeouts, and
	// patienceWrites times its own slowest recent write. A load or a disk that slows all members thus deposes nobody.
	leastPatience    = 5 * time.Second
	patienceTimeouts = 5
	patienceWrites   = 10
	// maxDoublings bounds how often patience doubles while one leader after another fails.
	maxDoublings = 5
)

// confidence replaces a leader that sends heartbeats, but through which a majority cannot read or write. It judges by
// results, whatever the cause is. DESIGN.md has the argument.
type confidence struct {
	n       *Node
	lost    atomic.Uint64 // the term whose leader this member has given up; 0 if none
	doubted atomic.Uint64 // the term in which a write of this member is overdue; 0 if none

	mu        sync.Mutex
	term      uint64    // to which the times belong
	reads     time.Time // since when no read barrier was answered; zero if the last was
	writes    time.Time // since when a write is open and nothing was applied; zero if none is
	applied   uint64    // when writes was set
	doublings int       // leaders given up since one last answered
}

// asking notes that a request goes to the leader. The result takes the request's error.
func (c *confidence) asking(kind frameKind) (answered func(error)) {
	since := &c.reads
	if kind == kindPropose || kind == kindBarrier {
		since = &c.writes
	} else if kind != kindReadIndex {
		return func(error) {}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.followLocked(); since.IsZero() {
		*since = time.Now()
	}
	return func(err error) {
		if err == nil || errors.Is(err, ErrRefused) {
			c.mu.Lock()
			defer c.mu.Unlock()
			*since, c.doublings = time.Time{}, 0
		}
	}
}

// followLocked starts over for a new term. An applied entry shows that the leader commits.
func (c *confidence) followLocked() {
	if term := c.n.raft.CurrentTerm(); term != c.term {
		if c.term != 0 && c.lost.Load() == c.term {
			c.doublings = min(c.doublings+1, maxDoublings)
		}
		c.term, c.reads, c.writes = term, time.Time{}, time.Time{}
	}
	if applied := c.n.fsm.appliedIndex(); applied != c.applied {
		c.applied, c.writes = applied, time.Time{}
	}
}

// hear takes another member's status. If its write is overdue, this member tries one too.
func (c *confidence) hear(st status) {
	if st.Doubted != 0 && st.Doubted == c.n.raft.CurrentTerm() {
		c.asking(kindBarrier)
	}
}

// judge updates what this member's status says of the leader, and returns the term.
func (c *confidence) judge() (term uint64, doubted, lost bool) {
	n := c.n
	leader, _ := n.Leader()
	patience := max(leastPatience, patienceTimeouts*n.leeway.current(), patienceWrites*n.watchdog.condition().Slowest)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.followLocked(); leader == "" || leader == n.cfg.ID {
		c.reads, c.writes = time.Time{}, time.Time{}
	}
	patience <<= c.doublings
	older := func(t time.Time, d time.Duration) bool { return !t.IsZero() && time.Since(t) > d }
	doubted, lost = older(c.writes, patience/3), older(c.reads, patience) || older(c.writes, patience)
	for flag, set := range map[*atomic.Uint64]bool{&c.doubted: doubted, &c.lost: lost} {
		if set {
			flag.Store(c.term)
		} else {
			flag.Store(0)
		}
	}
	return c.term, doubted, lost
}

// run judges the leader until the node closes.
func (c *confidence) run() {
	n := c.n
	var trying atomic.Bool
	for retry.Sleep(n.ctx, watchEvery) {
		term, doubted, lost := c.judge()
		// The write may have failed long ago, or for a reason of its own. One that works ends the doubt.
		if doubted && !trying.Swap(true) {
			n.spawn(func() {
				defer trying.Store(false)
				ctx, cancel := context.WithTimeout(n.ctx, n.cfg.RPCTimeout)
				defer cancel()
				_, _ = n.askOnce(ctx, ctx, request{kind: kindBarrier}) // asking has the result
			})
		}
		if !doubted && !lost {
			continue
		}
		if leader, _ := n.Leader(); c.isSuccessor(leader, term) && n.raft.CurrentTerm() == term && !n.closing.Load() {
			n.log.Warn("a majority cannot read or write through the leader; starting an election",
				"leader", leader, "term", term)
			n.campaign()
		}
	}
}

// isSuccessor exchanges statuses with the other followers. It reports whether a majority has given the leader up, and
// this member is the best of that majority.
func (c *confidence) isSuccessor(leader string, term uint64) bool {
	all := c.n.followerStatuses(c.n.ctx, leader, c.n.leeway.current())
	for i, st := range all {
		if st.Unserved != term || st.Stalled != "" {
			all[i] = status{}
		}
	}
	able := slices.DeleteFunc(slices.Clone(all), func(st status) bool { return st.ID == "" })
	return len(able) > len(all)/2 && longestLog(able) == c.n.cfg.ID
}
