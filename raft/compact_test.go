package raft

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"
)

func TestLargeStateIsWrittenOnceTheLogHasHalfItsSize(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(c *Config) { c.SnapshotInterval = time.Hour })
	m := c.leader()
	write := func(n, size int) {
		t.Helper()
		for range n {
			if _, err := m.Propose(within(t), bytes.Repeat([]byte("x"), size)); err != nil {
				t.Fatal(err)
			}
		}
	}
	write(5, 1<<20)
	if err := m.await(m.raft.Snapshot()); err != nil {
		t.Fatal(err)
	}
	if m.lacksFallback() {
		t.Error("the whole log does not count as a fallback")
	}
	before := m.Stats()
	if before.SnapshotBytes <= smallSnapshot || m.fsm.unsavedBytes() != 0 {
		t.Fatalf("a snapshot of %d bytes, and %d behind it", before.SnapshotBytes, m.fsm.unsavedBytes())
	}
	write(2, 1<<20) // these still count after a restart
	m.Close()
	c.tune = func(c *Config) { c.SnapshotThreshold, c.SnapshotInterval, c.TrailingLogs = 2, time.Millisecond, 5 }
	c.start(m, false)
	write(50, 10)
	if got := m.Stats().SnapshotIndex; got != before.SnapshotIndex {
		t.Errorf("a snapshot at entry %d, for two fifths of the state", got)
	}
	write(1, 1<<20)
	eventually(t, "the next snapshot, and one to fall back on that the shortened log continues", func() bool {
		list, _ := m.folder.Snapshots.List()
		first, _ := m.logs.FirstIndex()
		return len(list) > 1 && first > before.SnapshotIndex+1 && first <= list[1].Index+1
	})
}

func TestEmptyEntriesLeadToASnapshotToo(t *testing.T) {
	t.Parallel()
	if !worthSnapshot(1<<20, 0, 100<<20) || worthSnapshot(10_000, 0, 100<<20) {
		t.Error("entries without a command are not weighed by their place in the log")
	}
}

func TestASnapshotFromTheLeaderGetsASpare(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(c *Config) { c.SnapshotInterval, c.TrailingLogs = time.Millisecond, 2 })
	leader := c.leader()
	for i := range 5 {
		c.propose(leader, fmt.Sprint(i))
	}
	if err := leader.await(leader.raft.Snapshot()); err != nil {
		t.Fatal(err)
	}
	c.join("m2")
	c.voting(2)
	c.propose(c.members[1], "last")
	for _, m := range c.members {
		eventually(t, m.name+" has two snapshots, and the log between them", func() bool {
			list, _ := m.folder.Snapshots.List()
			first, _ := m.logs.FirstIndex()
			return len(list) > 1 && first <= list[1].Index+1 && !m.lacksFallback()
		})
	}
}

// Raft's store keeps the two snapshots that claim the latest terms.
func TestASnapshotThatClaimsALaterTermIsRemoved(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	m := c.leader()
	for _, cmd := range []string{"a", "b"} {
		c.propose(m, cmd)
		if err := m.await(m.raft.Snapshot()); err != nil {
			t.Fatal(err)
		}
	}
	list, _ := m.folder.Snapshots.List()
	m.Close()
	damaged := *list[1]
	damaged.Term += 64
	meta, _ := json.Marshal(damaged)
	if err := os.WriteFile(filepath.Join(m.dir, "snapshots", damaged.ID, "meta.json"), meta, 0o600); err != nil {
		t.Fatal(err)
	}
	c.start(m, false)
	c.propose(m, "c")
	eventually(t, "two sound snapshots, of which one is new", func() bool {
		now, _ := m.folder.Snapshots.List()
		return len(now) == 2 && now[0].ID != list[0].ID
	})
}
