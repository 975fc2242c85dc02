package raft

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"
	bolt "go.etcd.io/bbolt"

	"countersign.io/countersign/raft/disk"
)

// onRecord returns the applied index in the member's file.
func (m *member) onRecord(t *testing.T) (disk.Applied, []byte) {
	t.Helper()
	b, err := os.ReadFile(filepath.Join(m.dir, "applied"))
	if errors.Is(err, os.ErrNotExist) {
		return disk.Applied{}, nil
	}
	r, parseErr := disk.ParseApplied(b)
	if err != nil || parseErr != nil {
		t.Fatalf("%q: %v, %v", b, err, parseErr)
	}
	return r, b
}

// recorded waits until the file has all that the member applied, and returns the file.
func (m *member) recorded(t *testing.T) (file []byte) {
	t.Helper()
	eventually(t, "it is written down how far the state is", func() bool {
		r, b := m.onRecord(t)
		file = b
		return r.Index > 0 && r.Index == m.fsm.appliedIndex()
	})
	return file
}

// whole says whether the member has what it had, without waiting for it.
func (m *member) whole() error {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return m.WaitComplete(ctx)
}

// TestStateComesBackAlone: after a power cut one member of three that comes back alone has again what was applied, with
// and without a snapshot, though no leader says what is committed.
func TestStateComesBackAlone(t *testing.T) {
	t.Parallel()
	for _, snap := range []int{0, 100, 200} { // so many commands are in the snapshot
		t.Run(fmt.Sprint("snapshot=", snap), func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, 3, func(c *Config) { c.TrailingLogs = 1 })
			m := c.follower()
			var want []string
			for i := range 200 { // more than one batch
				if i == snap && i > 0 {
					eventually(t, "a snapshot", func() bool { return m.raft.Snapshot().Error() == nil })
				}
				c.propose(m, fmt.Sprint(i))
				want = append(want, fmt.Sprint(i))
			}
			if snap == len(want) {
				eventually(t, "a snapshot", func() bool { return m.raft.Snapshot().Error() == nil })
			}
			m.recorded(t)
			for _, m := range c.members {
				m.crash()
				m.machine = &machine{}
			}
			c.start(m, false)
			if err := m.WaitComplete(within(t)); err != nil {
				t.Fatal(err)
			}
			if got := m.machine.all(); !slices.Equal(got, want) {
				t.Errorf("%d commands, want %d", len(got), len(want))
			}
			if id, _ := m.Leader(); id != "" || m.Staleness() != Never {
				t.Errorf("leader %q, staleness %v: it was to come back without a leader, and knows nothing of now",
					id, m.Staleness())
			}
			for _, o := range c.others(m) { // raft gives it the same once more
				c.start(o, false)
			}
			c.propose(m, "after")
			c.same(append(want, "after")...)
		})
	}
}

// The member starts in whatever state a crash, an older release or a bad disk left the applied file. It applies only
// committed entries, knows whether its state is complete, and completes it once there is a leader.
func TestCrashAroundTheRecord(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	m := c.follower()
	c.propose(m, "a")
	first := m.recorded(t)
	c.propose(m, "b")
	c.propose(m, "c")
	last := m.recorded(t)
	for _, m := range c.members {
		m.crash()
	}
	r, err := disk.ParseApplied(last)
	if err != nil {
		t.Fatal(err)
	}
	flipped := bytes.Clone(last)
	flipped[len("version 1, entry ")] ^= 1
	abc := []string{"a", "b", "c"}
	for name, tc := range map[string]struct {
		file []byte // nil: none
		kept int    // so many commands are in the state machine, which was closed cleanly
		has  []string
		says string // of what is missing; empty: nothing is
		log  string
	}{
		"written": {file: last, has: abc},
		"before the last write": {
			file: first, has: abc[:1], says: fmt.Sprintf("may have reached entry %d", r.Index),
		},
		"before the first write":       {has: nil, says: "may have reached"},
		"a clean end":                  {file: last, kept: 3, has: abc},
		"a clean end of an older one":  {kept: 3, has: abc},
		"a clean end after a crash":    {file: last, kept: 1, has: abc},
		"the same of an older release": {kept: 1, has: abc[:1], says: "may have reached"},
		"written half": {
			file: last[:len(last)/2], says: "may have reached", log: "cannot read the last applied",
		},
		"empty":         {file: []byte{}, says: "may have reached", log: "cannot read the last applied"},
		"a flipped bit": {file: flipped, says: "may have reached", log: "cannot read the last applied"},
		"of a newer release": {
			file: bytes.Replace(last, []byte("version 1"), []byte("version 2"), 1), says: "may have reached",
			log: "cannot read the last applied",
		},
		"of another log": {
			file: disk.Applied{Index: r.Index, Sum: r.Sum + 1}.Marshal(), says: "may have reached",
			log: "Raft log lacks an entry",
		},
		"of a log that went on longer": {
			file: disk.Applied{Index: r.Index + 7, Sum: r.Sum}.Marshal(),
			says: fmt.Sprintf("may have reached entry %d", r.Index+7), log: "Raft log lacks an entry",
		},
	} {
		t.Run(name, func(t *testing.T) { // sequentially, because they reuse the addresses
			logged := &syncBuffer{}
			twins := &cluster{t: t, net: newNetwork()}
			for _, m := range c.members {
				twin := &member{
					name: m.name, dir: filepath.Join(t.TempDir(), m.name), address: m.address, machine: &machine{},
				}
				if err := os.CopyFS(twin.dir, os.DirFS(m.dir)); err != nil {
					t.Fatal(err)
				}
				if err := errors.Join(os.Chmod(twin.dir, 0o700),
					os.Chmod(filepath.Join(twin.dir, "snapshots"), 0o700)); err != nil {
					t.Fatal(err)
				}
				twins.members = append(twins.members, twin)
			}
			alone := twins.members[slices.Index(c.members, m)]
			if tc.kept > 0 {
				alone.machine.State, alone.machine.Applied =
					m.machine.all()[:tc.kept], m.machine.entries[tc.kept-1].Index
			}
			path := filepath.Join(alone.dir, "applied")
			if err := os.Remove(path); err != nil {
				t.Fatal(err)
			}
			if tc.file != nil {
				if err := os.WriteFile(path, tc.file, 0o600); err != nil {
					t.Fatal(err)
				}
			}
			twins.tune = func(cfg *Config) { cfg.Log = slog.New(slog.NewTextHandler(logged, nil)) }
			twins.start(alone, false)
			twins.tune = nil
			eventually(t, "it has what it can know to be committed", func() bool {
				return slices.Equal(alone.machine.all(), tc.has)
			})
			for again := range 2 {
				if again > 0 { // it was closed cleanly, and knows no more than before
					alone.Close()
					twins.start(alone, false)
				}
				if err := alone.whole(); tc.says == "" && err != nil || tc.says != "" && !contains(err, tc.says) {
					t.Errorf("whole: %v, want %q", err, tc.says)
				}
			}
			if said := logged.String(); !strings.Contains(said, tc.log) ||
				tc.log == "" && strings.Contains(said, "last applied Raft index") {
				t.Errorf("it logs %s", said)
			}
			for _, o := range twins.others(alone) {
				twins.start(o, false)
			}
			twins.members[0].settled(within(t))
			twins.propose(alone, "d")
			twins.same("a", "b", "c", "d")
			eventually(t, "it is whole with a leader", func() bool { return alone.whole() == nil })
		})
	}
}

// During a long replay a member opens, can close, and keeps its saved applied index.
func TestLongReplayKeepsNobodyWaiting(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	m := c.members[0]
	c.propose(m, "a")
	if err := m.raft.Snapshot().Error(); err != nil {
		t.Fatal(err)
	}
	c.propose(m, "b")
	had := m.recorded(t)
	m.crash()
	for _, crashes := range []bool{true, false} {
		gate := make(chan struct{})
		m.machine = &machine{gate: gate}
		c.start(m, false) // the state machine has not come back from its first command yet
		eventually(t, "it leads", func() bool { return m.raft.State() == hraft.Leader })
		if err := m.whole(); err == nil || m.machine.has("a") != 1 {
			t.Errorf("with the state of the snapshot it says that it is whole: %v", m.machine.all())
		}
		if _, now := m.onRecord(t); !bytes.Equal(now, had) {
			t.Errorf("on record is %q, was %q", now, had)
		}
		close(gate)
		if crashes {
			m.crash()
		}
	}
	c.propose(m, "c")
	c.same("a", "b", "c")
}

// After a restart a leader does not apply entries that had no quorum, and reports that they are in doubt. Recover
// commits them.
func TestUncommittedIsNotApplied(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	m := c.leader()
	c.propose(m, "committed")
	m.recorded(t)
	for _, o := range c.others(m) {
		o.crash()
	}
	end := m.raft.LastIndex()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() { _, _ = m.Propose(ctx, []byte("lost")) }()
	wrote := false
	eventually(t, "the leader has it in its log, or leads no more", func() bool {
		wrote = m.raft.LastIndex() > end
		return wrote || m.raft.State() != hraft.Leader
	})
	if !wrote {
		t.Skip("the leader stepped down first: this machine is too slow for this test")
	}
	if err := m.whole(); err != nil {
		t.Errorf("while it runs it knows what it applied: %v", err)
	}
	m.crash()
	m.machine = &machine{}
	c.start(m, false)
	eventually(t, "it has what was committed", func() bool { return m.machine.has("committed") == 1 })
	if err := m.whole(); err == nil || m.machine.has("lost") != 0 {
		t.Errorf("state %q, whole: %v", m.machine.all(), err)
	}
	m.crash()
	if err := Recover(RecoverConfig{Dir: m.dir, ID: m.name, Address: m.address}); err != nil {
		t.Fatal(err)
	}
	c.start(m, false)
	if err := m.WaitComplete(within(t)); err != nil || m.machine.has("lost") != 1 {
		t.Errorf("recovered: state %q, whole: %v", m.machine.all(), err)
	}
}

// The previous release must open this release's folder. It refuses unknown buckets and unknown keys in "meta", and
// ignores other files.
func TestOlderReleaseOpensTheFolder(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	m := c.members[0]
	c.propose(m, "a")
	m.recorded(t)
	m.Close()
	db, err := bolt.Open(filepath.Join(m.dir, "log.db"), 0o600, &bolt.Options{Timeout: patience, ReadOnly: true})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	err = db.View(func(tx *bolt.Tx) error {
		return tx.ForEach(func(name []byte, b *bolt.Bucket) error {
			want := map[string][]string{
				"meta": {"format", "member"}, "stable": {"CurrentTerm", "LastVoteCand", "LastVoteTerm"}, "log": nil,
			}
			known, ok := want[string(name)]
			if !ok {
				t.Errorf("bucket %q", name)
			}
			return b.ForEach(func(k, v []byte) error {
				if known != nil && !slices.Contains(known, string(k)) || v[0] != 1 && string(name) != "meta" {
					t.Errorf("%s has %q", name, k)
				}
				return nil
			})
		})
	})
	if err != nil {
		t.Fatal(err)
	}
}

// TestRecordIsSeldomWritten: the record costs a write a second, not one for each command.
func TestRecordIsSeldomWritten(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	m := c.members[0]
	writes, begun := 0, time.Now()
	was, _ := m.onRecord(t)
	for i := range 500 {
		c.propose(m, fmt.Sprint(i))
		if now, _ := m.onRecord(t); now != was {
			was = now
			writes++
		}
	}
	if most := int(time.Since(begun)/appliedSaveInterval) + 2; writes > most {
		t.Errorf("%d writes in %v, want %d at the most", writes, time.Since(begun), most)
	}
}
