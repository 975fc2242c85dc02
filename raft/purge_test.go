package raft

import (
	"bytes"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

const doomed = "a value that will be destroyed"

// eraser drops the doomed commands from its state at the command "erase".
type eraser struct {
	*machine
	erasures uint64
}

func (e *eraser) Erasures() uint64 { return e.erasures }

func (e *eraser) ApplyBatch(entries []Entry) [][]byte {
	out := e.machine.ApplyBatch(entries)
	if slices.ContainsFunc(entries, func(x Entry) bool { return string(x.Data) == "erase" }) {
		e.mu.Lock()
		defer e.mu.Unlock()
		e.State = slices.DeleteFunc(e.State, func(s string) bool { return strings.HasPrefix(s, doomed) })
		e.erasures++
	}
	return out
}

func (m *member) filesWithDoomed() (n int) {
	_ = filepath.WalkDir(m.dir, func(path string, _ fs.DirEntry, _ error) error {
		if raw, _ := os.ReadFile(path); bytes.Contains(raw, []byte(doomed)) {
			n++
		}
		return nil
	})
	return n
}

func TestErasedDataLeavesTheDisk(t *testing.T) {
	t.Parallel()
	after := map[string]time.Duration{"m1": time.Millisecond, "m2": time.Hour, "m3": time.Hour}
	c := newCluster(t, 3, func(cfg *Config) {
		cfg.Machine, cfg.PurgeAfter = &eraser{machine: cfg.Machine.(*machine)}, after[cfg.ID]
	})
	snapshot := func(m *member, has string) {
		eventually(t, "it is applied", func() bool { return m.machine.has(has) > 0 })
		if err := m.raft.Snapshot().Error(); err != nil {
			t.Fatal(err)
		}
	}
	c.propose(c.leader(), doomed)
	c.propose(c.leader(), strings.Repeat(doomed, 2000)) // on pages of its own
	c.propose(c.leader(), "kept")
	for _, m := range c.members {
		if snapshot(m, "kept"); m.filesWithDoomed() != 2 || m.folder.PurgeDue() {
			t.Fatalf("%s: want it in the log and in a snapshot, and no purge", m.name)
		}
	}
	c.propose(c.leader(), "erase")

	first := c.members[0]
	eventually(t, "m1 is purged", func() bool { return first.filesWithDoomed() == 0 && !first.folder.PurgeDue() })
	if list, err := first.folder.Snapshots.List(); len(list) != 2 {
		t.Fatalf("the purge left %d snapshots (%v): want one to fall back on", len(list), err)
	}

	// With this snapshot the erasure is not applied again, so only the note tells of it after the crash.
	late := c.members[2]
	if snapshot(late, "erase"); late.filesWithDoomed() != 2 {
		t.Fatal("the purge did not wait")
	}
	restart := func(m *member) {
		m.crash()
		m.machine = &machine{}
		c.start(m, false)
	}
	restart(late)
	eventually(t, "m2 has noted it", c.members[1].folder.PurgeDue)
	restart(c.members[1]) // from the snapshot before the erasure
	for _, m := range c.members {
		eventually(t, m.name+" is purged", func() bool { return m.filesWithDoomed() == 0 && !m.folder.PurgeDue() })
	}

	// What is left is enough to start from, and to fill a new member.
	flipSnapshot(t, first)
	for _, m := range c.members {
		restart(m)
	}
	c.join("m4")
	c.propose(c.leader(), "later")
	for _, m := range c.members {
		eventually(t, m.name+" has all", func() bool { return m.machine.has("kept") > 0 && m.machine.has("later") > 0 })
	}
}
