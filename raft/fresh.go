package raft

import (
	"math"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/raft/disk"
)

// Never is the staleness of a member that has not caught up with any leader since it started.
const Never = time.Duration(math.MaxInt64)

// freshness tracks when this member last had everything that a leader had committed. Heartbeats do not show that: a
// member whose disk hangs, or that replays an hour of log, is reachable but misses the bans of that hour. So it records
// when a leader announced a commit index, and counts that time once the state machine reaches the index.
type freshness struct {
	raft *hraft.Raft
	fsm  *fsm
	logs *disk.Log
	// lease is the longest that the leeway allows. It is subtracted when a leadership ends, because the leader last had
	// a quorum one lease before it noticed the loss.
	lease time.Duration

	mu       sync.Mutex
	fresh    time.Time // zero: never
	heardAt  time.Time // when the leader announced commit; zero once that is reached
	commit   uint64    // the leader's commit index
	leadTerm uint64    // the term in which this member leads and has applied all of its log; 0: none
}

func newFreshness(r *hraft.Raft, f *fsm, l *disk.Log, lease time.Duration) *freshness {
	return &freshness{raft: r, fsm: f, logs: l, lease: lease}
}

// observeCommit records the commit index that a leader of the given term has just announced.
func (f *freshness) observeCommit(term, commit uint64) {
	if commit == 0 || term < f.raft.CurrentTerm() {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	// Keep an older commit index until it is reached: under steady writes this member always trails the newest.
	if f.settleLocked() || f.heardAt.IsZero() {
		f.heardAt, f.commit = time.Now(), commit
	}
}

// settleLocked moves fresh forward if the leader's last commit index is reached, and says whether it did.
func (f *freshness) settleLocked() bool {
	if f.heardAt.IsZero() {
		return false
	}
	// Our own commit index reaches the leader's only when our log matches the leader's up to there. Of that
	// stretch, the last command must be applied; raft's own entries never come to the state machine.
	if f.raft.CommitIndex() < f.commit || f.fsm.appliedIndex() < min(f.commit, f.logs.LastCommand()) {
		return false
	}
	if f.heardAt.After(f.fresh) {
		f.fresh = f.heardAt
	}
	f.heardAt = time.Time{}
	return true
}

// leads notes that this member leads in the term and has applied everything before it.
func (f *freshness) leads(term uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.leadTerm = term
}

// leadsNoLonger notes that leadership has just ended.
func (f *freshness) leadsNoLonger() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.endLocked()
}

func (f *freshness) endLocked() {
	if until := time.Now().Add(-f.lease); f.leadTerm != 0 && until.After(f.fresh) {
		f.fresh = until
	}
	f.leadTerm = 0
}

func (f *freshness) staleness() time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.leadTerm != 0 && f.raft.State() == hraft.Leader && f.raft.CurrentTerm() == f.leadTerm {
		return 0
	}
	f.endLocked() // raft may not have reported the end yet, and f.fresh still predates the leadership
	f.settleLocked()
	if f.fresh.IsZero() {
		return Never
	}
	return since(f.fresh, time.Now())
}

// since is the longer of what the monotonic clock and the wall clock say: the first stands still while a machine is
// suspended, and a member that slept through a ban must not think itself fresh.
func since(t, now time.Time) time.Duration {
	return max(now.Sub(t), now.Round(0).Sub(t.Round(0)), 0)
}

// Staleness is how old this member's state may be: 0 on a leader, the time since this member had everything
// a leader had committed elsewhere, Never when it has not caught up since it started. In a connected cluster
// it stays below a few tenths of a second; without a leader it grows.
func (n *Node) Staleness() time.Duration { return n.fresh.staleness() }
