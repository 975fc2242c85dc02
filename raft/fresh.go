package raft

import (
	"context"
	"math"
	"sync"
	"time"

	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/times"
)

// Never is the staleness of a member that has not caught up with any leader since it started.
const Never = time.Duration(math.MaxInt64)

// freshness is the time at which this member began its last successful read barrier. Its state has every write that was
// acknowledged before then.
//
// Messages from the leader would prove less. A member whose disk hangs still receives heartbeats, and a member that was
// suspended for an hour finds hour-old appends in its socket buffers.
type freshness struct {
	mu sync.Mutex
	at time.Time // zero: never
}

func (f *freshness) confirm(at time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.at = times.Later(f.at, at)
}

func (f *freshness) age() time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.at.IsZero() {
		return Never
	}
	return since(f.at, time.Now())
}

// keepFresh repeats a read barrier until the node closes.
func (n *Node) keepFresh() {
	backoff := retry.Backoff{Min: min(retryPause, n.freshEvery()), Max: n.freshEvery()}
	for {
		elected, pause := n.lead.elected.Changed(), n.freshEvery()
		if leader, _ := n.Leader(); leader == "" || n.refresh(elected) {
			backoff.Reset()
		} else { // a new leader refuses until it has committed an entry
			pause = backoff.Next()
		}
		if !retry.SleepOrWake(n.ctx, pause, elected) {
			return
		}
	}
}

func (n *Node) freshEvery() time.Duration { return min(n.cfg.HeartbeatTimeout, time.Second) / 2 }

// refresh makes one attempt at a read barrier, and reports whether it succeeded. It gives up on the leader when
// another is elected, because forwarded writes wait while it dials.
func (n *Node) refresh(elected <-chan struct{}) bool {
	ctx, cancel := context.WithCancel(n.ctx)
	defer cancel()
	n.spawn(func() {
		defer cancel()
		retry.SleepOrWake(ctx, n.cfg.RPCTimeout, elected)
	})
	began := time.Now()
	a, err := n.askOnce(ctx, ctx, request{kind: kindReadIndex})
	if err != nil || n.WaitApplied(n.ctx, a.index) != nil {
		return false
	}
	n.fresh.confirm(began)
	return true
}

// since is the longer of what the monotonic clock and the wall clock say: the first stands still while a machine is
// suspended, and a member that slept through a ban must not think itself fresh.
func since(t, now time.Time) time.Duration {
	return max(now.Sub(t), now.Round(0).Sub(t.Round(0)), 0)
}

// Staleness is how old this member's state may be: the time since a majority last confirmed that it had every
// acknowledged write. It is Never until the first confirmation after a start, and about half a second at most in a
// connected cluster. A leader reports 0 if it is the only voter, or was confirmed within Config.HeartbeatTimeout.
// A state that has diverged, or is being rebuilt, also counts as Never.
func (n *Node) Staleness() time.Duration {
	if n.stateInDoubt() {
		return Never
	}
	age := n.fresh.age()
	if n.IsLeader() && (age < n.cfg.HeartbeatTimeout || n.votesAlone(n.Members())) {
		return 0
	}
	return age
}
