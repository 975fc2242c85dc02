package raft

import (
	"testing"
	"time"
)

// TestSuspendedMachineIsStale: time passes for a member that is suspended, though its monotonic clock stands still.
func TestSuspendedMachineIsStale(t *testing.T) {
	now := time.Now()
	if d := since(now, now.Add(time.Minute)); d != time.Minute {
		t.Errorf("a minute awake: %v", d)
	}
	// As after a resume: the wall clock is an hour on, the monotonic one is not.
	before := now.Add(-time.Hour).Round(0)
	if d := since(before, now); d != time.Hour {
		t.Errorf("an hour asleep: %v", d)
	}
	if d := since(now.Add(time.Hour), now); d != 0 {
		t.Errorf("a clock that was set back: %v, want 0", d)
	}
}

// Raft reports the end of a leadership with a delay. Meanwhile the member must not fall back to its freshness from
// before it led, or it would refuse to issue.
func TestEndOfLeadershipIsNotStale(t *testing.T) {
	c := newCluster(t, 1, nil)
	n := c.leader()
	eventually(t, "it leads", func() bool { return n.Staleness() == 0 })
	f := n.fresh
	f.mu.Lock()
	f.fresh = time.Now().Add(-time.Hour)
	f.leadTerm-- // of a term that has ended
	f.mu.Unlock()
	if d := n.Staleness(); d < f.lease || d > f.lease+time.Minute {
		t.Errorf("stale for %v as soon as it does not lead, want about a lease (%v)", d, f.lease)
	}
}
