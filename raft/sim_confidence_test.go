package raft_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/internal/testing/simnet"
)

func TestLeaderWhosePortIsClosedIsReplaced(t *testing.T) {
	for _, busy := range []bool{false, true} {
		t.Run(fmt.Sprint("it writes: ", busy), func(t *testing.T) {
			scenario(t, func(w *world, m1, m2, m3 *host) {
				open := w.closePort(m1)
				for range 8 {
					if w.sleep(time.Second); busy {
						_ = m1.process.Load().write(0, time.Millisecond)
					}
				}
				w.writeThrough(m2, 0)
				w.writeThrough(m3, 0)
				term := w.leader().term()
				w.sleep(time.Minute)
				open()
				w.awaitProgress()
				w.expectf(w.leader().term() == term, "the term went from %d to %d", term, w.leader().term())
			})
		})
	}
}

// The leader answers reads and heartbeats, and only one follower has anything to write.
func TestLeaderThatCommitsNothingIsReplaced(t *testing.T) {
	scenario(t, func(w *world, m1, m2, _ *host) {
		defer m1.process.Load().HoldWrites()()
		_ = m2.process.Load().write(0, time.Second)
		w.sleep(9 * time.Second)
		w.writeThrough(m2, 0)
	})
}

// An election would not help, or would leave the cluster without any leader.
func TestLeaderStaysUnlessAMajorityCanDoBetter(t *testing.T) {
	for name, fall := range map[string]func(w *world, m1, m2, m3 *host) (heal func()){
		"one follower cannot connect": func(w *world, _, _, m3 *host) func() {
			defer w.net.Reset("m3", simnet.Outgoing, 1)
			return w.net.Add(simnet.Rule{From: "m3", To: "m1", Reject: true})
		},
		"the other follower is down": func(w *world, m1, _, m3 *host) func() {
			return all(w.isolate(m3), w.closePort(m1))
		},
		"the followers are apart": func(w *world, m1, m2, m3 *host) func() {
			return all(w.connect(m2, []*host{m3}, simnet.Rule{Drop: true}), w.closePort(m1))
		},
		"the leader is slow": func(w *world, m1, _, _ *host) func() {
			return w.connect(m1, w.allHosts(), simnet.Rule{Delay: 300 * time.Millisecond})
		},
		"one write was lost": func(w *world, _, m2, m3 *host) func() {
			_, _ = m2.process.Load().write(0, 0), m3.process.Load().write(0, 0)
			return func() {}
		},
	} {
		t.Run(name, func(t *testing.T) {
			scenario(t, func(w *world, m1, m2, m3 *host) {
				term, heal := w.leader().term(), fall(w, m1, m2, m3)
				w.sleep(time.Minute)
				heal()
				w.awaitProgress()
				w.expectf(w.leader().term() == term, "the term went from %d to %d", term, w.leader().term())
			})
		})
	}
}

// copyOf returns a second machine with the folder of a member, which is stopped for that.
func (w *world) copyOf(h *host) *host {
	w.crash(h, false)
	twin := &host{name: h.name, address: h.name + elsewhere, dir: w.newFolder(h.name)}
	w.copyFolder(h.dir, twin.dir, false)
	h.copied.Store(true)
	twin.copied.Store(true)
	return twin
}

func TestSecondProcessOfAMemberStops(t *testing.T) {
	for _, c := range []struct{ copyFirst, leads bool }{{false, false}, {true, false}, {false, true}, {true, true}} {
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			scenario(t, func(w *world, m1, m2, m3 *host) {
				first, second := m3, w.copyOf(m3)
				if c.copyFirst {
					first, second = second, first
				}
				w.mu.Lock()
				w.hosts[2] = first
				w.mu.Unlock()
				w.awaitProgress()
				w.expectf(len(m1.process.Load().Duplicates()) == 0, "a move is reported")
				if c.leads {
					w.must(m1.process.Load().TransferLeader(w.ctx, "m3"))
				}
				w.sleep(2 * time.Second)
				kept := first.process.Load()
				w.start(second)
				w.sleep(3 * time.Second)
				w.expectf(second.process.Load().exited.Load() && first.process.Load() == kept,
					"the second process runs on, or the first has stopped")
				w.crash(second, false)
				w.awaitProgress()
				for _, h := range []*host{m1, m2, first} {
					found := h.process.Load().Duplicates()
					w.expectf(strings.Contains(found["m3"], "two processes"), "%s reports %v", h.name, found)
				}
			})
		})
	}
}

// m2 acknowledges a write that m3 misses, and then gets an older log.
func TestMemberThatLostEntriesDoesNotVote(t *testing.T) {
	scenario(t, func(w *world, m1, m2, m3 *host) {
		w.crash(m2, true)
		older, err := os.ReadFile(filepath.Join(m2.dir, "raft", "log.db"))
		w.must(err)
		w.awaitProgress()
		heal := w.isolate(m3)
		w.writeThrough(m2, 0)
		w.sleep(2 * time.Second)
		w.crash(m1, true)
		restart := m1.keepOff()
		w.crash(m2, true)
		w.must(os.WriteFile(filepath.Join(m2.dir, "raft", "log.db"), older, 0o600))
		heal()
		w.sleep(30 * time.Second)
		w.expectf(w.leader() == nil, "a member without the write leads")
		restart()
		w.awaitProgress()
		w.crash(m1, true)
		m1.keepOff()
		w.awaitProgress(m1) // m2 votes again
	})
}

// The older folder has a record of what was applied that fits its log, and the crash takes the state.
func TestMemberWithOlderFolderDoesNotVote(t *testing.T) {
	scenario(t, func(w *world, m1, m2, m3 *host) {
		w.crash(m2, true)
		older := w.newFolder("older")
		w.copyFolder(filepath.Join(m2.dir, "raft"), older, false)
		w.awaitProgress()
		heal := w.isolate(m3)
		w.writeThrough(m2, 10*time.Second)
		w.sleep(2 * time.Second)
		w.crash(m1, true)
		restart := m1.keepOff()
		w.crash(m2, true)
		w.must(os.RemoveAll(filepath.Join(m2.dir, "raft")))
		w.must(os.Rename(older, filepath.Join(m2.dir, "raft")))
		heal()
		for range 2 { // a restart does not make it forget
			w.sleep(15 * time.Second)
			w.expectf(w.leader() == nil, "a member without the write leads")
			w.crash(m2, true)
		}
		restart()
		w.awaitProgress()
		w.crash(m1, true)
		m1.keepOff()
		w.awaitProgress(m1) // m2 votes again
	})
}
