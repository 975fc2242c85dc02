package raft_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/internal/testing/simnet"
	"countersign.io/countersign/raft"
)

// These tests run written schedules in the simulation, with all its checks. m1 leads when each begins.

func scenario(t *testing.T, script func(w *world, m1, m2, m3 *host)) map[string]int {
	t.Helper()
	t.Parallel()
	p := plan{members: 3, latency: time.Millisecond, diskLatency: time.Millisecond}
	return simulate(t, p, func(w *world) {
		hosts := w.allHosts()
		w.awaitProgress()
		script(w, hosts[0], hosts[1], hosts[2])
	})
}

func (w *world) expectf(ok bool, format string, args ...any) {
	if !ok {
		w.must(fmt.Errorf(format, args...))
	}
}

// writeThrough fails unless a write through the member succeeds within the limit.
func (w *world) writeThrough(h *host, limit time.Duration) {
	w.await(limit, "no write through "+h.name, func() error { return h.process.Load().write(0, time.Second) })
}

func (w *world) healthAt(h *host) []raft.MemberHealth {
	members, err := h.process.Load().Health(w.ctx)
	w.must(err)
	return members
}

func TestSickLeaderStepsAside(t *testing.T) {
	for name, c := range map[string]struct {
		fall      func(*host) (heal func())
		says      string
		tolerance int
	}{
		"idle disk": {func(h *host) func() { return h.diskHung.close() }, "a write to the Raft log has hung", 0},
		"state": {func(h *host) func() {
			defer func() { _ = h.process.Load().write(0, 100*time.Millisecond) }() // it hangs
			return h.stateHung.close()
		}, "a write to the state has hung", 0},
		"HSM": {(*host).impair, "its HSM hangs", 1},
	} {
		t.Run(name, func(t *testing.T) {
			scenario(t, func(w *world, m1, m2, _ *host) {
				heal := c.fall(m1)
				w.sleep(10 * time.Second)
				w.expectf(w.leader() != nil && !m1.process.Load().IsLeader(), "no other member has taken over")
				w.writeThrough(m2, 0)
				health := w.healthAt(m2)
				w.expectf(strings.Contains(health[0].Problem+health[0].Impaired, c.says) &&
					raft.FailureTolerance(health) == c.tolerance, "health: %+v", health)
				heal()
				w.awaitProgress()
				w.expectf(raft.FailureTolerance(w.healthAt(m2)) == 1, "afterwards: %+v", w.healthAt(m2))
			})
		})
	}
}

func TestSharedFaultStartsNoElection(t *testing.T) {
	for name, fall := range map[string]func(*host) (heal func()){
		"slow disks":      func(h *host) func() { return h.slowDisk(2 * time.Second) },
		"very slow disks": func(h *host) func() { return h.slowDisk(7 * time.Second) },
		"hung disks":      func(h *host) func() { return h.diskHung.close() },
		"one HSM for all": (*host).impair,
	} {
		t.Run(name, func(t *testing.T) {
			scenario(t, func(w *world, m1, m2, m3 *host) {
				term, heal := w.leader().term(), all(fall(m1), fall(m2), fall(m3))
				for end := time.Now().Add(time.Minute); time.Now().Before(end); w.sleep(time.Second) {
					err := m2.process.Load().write(0, 20*time.Second)
					w.expectf(err == nil || name != "slow disks", "a write: %v", err)
				}
				heal()
				w.awaitProgress()
				w.expectf(w.leader().term() == term, "the term went from %d to %d", term, w.leader().term())
			})
		})
	}
}

// With writes of 3 s, an election takes longer than twice the greatest heartbeat timeout.
func TestSlowDisksElect(t *testing.T) {
	for _, write := range []time.Duration{1500 * time.Millisecond, 3 * time.Second} {
		t.Run(write.String(), func(t *testing.T) {
			scenario(t, func(w *world, m1, m2, m3 *host) {
				m2.slowDisk(write)
				m3.slowDisk(write)
				w.sleep(5 * time.Second)
				w.crash(m1, true)
				m1.keepOff()
				w.await(15*time.Minute, "no write", func() error { return m2.process.Load().write(0, 30*time.Second) })
			})
		})
	}
}

func TestTransferToDeadMemberChangesNothing(t *testing.T) {
	scenario(t, func(w *world, m1, m2, m3 *host) {
		w.crash(m3, false)
		restart := m3.keepOff()
		for range 3 {
			w.sleep(10 * time.Second)
			err := m2.process.Load().TransferLeader(w.ctx, "m3")
			w.expectf(errors.Is(err, raft.ErrRefused), "the transfer: %v", err)
			w.writeThrough(m1, 0)
		}
		// After so long the library would pause for 10 s between appends.
		restart()
		w.sleep(1500 * time.Millisecond)
		w.writeThrough(m3, 0)
		w.must(m2.process.Load().TransferLeader(w.ctx, "m3"))
	})
}

// The old leader's uncommitted entries end before, at and after the index of the snapshot that it gets.
func TestSnapshotReplacesUncommittedEntries(t *testing.T) {
	for _, uncommitted := range []int{1, 4, 5, 6, 20} {
		t.Run(fmt.Sprint(uncommitted), func(t *testing.T) {
			seen := scenario(t, func(w *world, m1, m2, _ *host) {
				heal, old := w.isolate(m1), m1.process.Load()
				for range uncommitted {
					w.background.Go(func() { _ = old.write(1, time.Second) })
				}
				w.sleep(5 * time.Second)
				w.writeThrough(m2, recoveryTime)
				w.must(destroySecret(w.ctx, m2.process.Load()))
				w.sleep(5 * time.Second)
				w.net.Reset("m1", simnet.Both, 1)
				health := w.healthAt(m2)
				w.expectf(raft.FailureTolerance(health) == 0, "health: %+v", health)
				heal()
				w.await(10*time.Second, "no progress", func() error { return w.checkCaughtUp(w.leader(), nil) })
				w.sleep(time.Second)
				w.expectf(old.Stats().LogEntries == 1, "its log has more than the entry after the snapshot: %+v",
					old.Stats())
			})
			if seen["snapshot installed"] != 1 {
				t.Errorf("%d snapshots were installed", seen["snapshot installed"])
			}
		})
	}
}

// A paused member finds old messages in its buffers when it wakes up.
func TestPausedMemberIsStale(t *testing.T) {
	for i, role := range []string{"leader", "follower"} {
		t.Run(role, func(t *testing.T) {
			scenario(t, func(w *world, _, _, m3 *host) {
				paused := w.allHosts()[i]
				resume := w.pause(paused)
				w.writeThrough(m3, recoveryTime)
				w.sleep(30 * time.Second)
				for _, p := range w.processes() {
					w.crash(p.host, true)
					p.host.keepOff()
				}
				resume()
				w.sleep(5 * time.Second)
				staleness := paused.process.Load().Staleness()
				w.expectf(staleness >= 35*time.Second, "its staleness is %v", staleness)
			})
		})
	}
}

func TestMemberThatDoesNotCatchUpIsNoReserve(t *testing.T) {
	scenario(t, func(w *world, m1, _, m3 *host) {
		w.net.Add(simnet.Rule{From: "m3", To: "m1", Reject: true})
		w.net.Reset(m3.name, simnet.Both, 1)
		w.sleep(15 * time.Second)
		health := w.healthAt(m1)
		w.expectf(health[2].Reachable && raft.FailureTolerance(health) == 0, "health: %+v", health)
	})
}

// m3 is away while m4 and m5 join. Afterwards those three are the majority, and m3 has never heard of the other two.
func TestMemberWithOldConfigurationVotes(t *testing.T) {
	scenario(t, func(w *world, m1, m2, m3 *host) {
		heal, leader := w.isolate(m3), m1.process.Load()
		for range 2 {
			name := w.addHost().name
			w.must(leader.AddMember(w.ctx, name, name))
		}
		w.sleep(20 * time.Second)
		w.expectf(len(voters(leader)) == 5, "the members are %+v", leader.Members())
		w.isolate(m1)
		w.isolate(m2)
		heal()
		w.writeThrough(m3, recoveryTime)
	})
}

// m2 was once the only voter. It joins again with an empty folder, and loses the leader while its log ends there.
func TestRejoinedMemberDoesNotElectItself(t *testing.T) {
	scenario(t, func(w *world, m1, m2, m3 *host) {
		remove := func(h, through *host) {
			p := through.process.Load()
			w.await(recoveryTime, "no removal", func() error { return p.RemoveMember(w.ctx, h.name) })
			w.crash(h, false)
		}
		add := func(h, through *host) {
			p := through.process.Load()
			w.await(recoveryTime, "no join", func() error { return p.AddMember(w.ctx, h.name, h.name) })
		}
		awaitVote := func(h *host) {
			w.await(recoveryTime, "no vote", func() error {
				if now := voters(h.process.Load()); len(now) != 2 || !slices.Contains(now, "m4") {
					return fmt.Errorf("the voters are %v", now)
				}
				return nil
			})
		}
		for _, h := range []*host{m3, m1} {
			remove(h, m2)
			h.keepOff()
		}
		for range 400 { // several appends
			w.writeThrough(m2, recoveryTime)
		}
		m4 := w.addHost()
		add(m4, m2)
		awaitVote(m4)
		remove(m2, m4)
		m2.dir = w.newFolder(m2.name)
		w.start(m2)
		add(m2, m4)
		for end := time.Now().Add(time.Minute); !slices.Equal(voters(m2.process.Load()), []string{"m2"}); {
			w.expectf(time.Now().Before(end), "m2 has not passed through the old configuration")
			w.sleep(time.Millisecond)
		}
		heal := w.isolate(m2)
		for range 2 { // before and after a restart
			w.sleep(10 * time.Second)
			w.expectf(!m2.process.Load().IsLeader(), "m2 has elected itself")
			w.crash(m2, true)
		}
		heal()
		w.sleep(time.Second)
		awaitVote(m2)
		w.await(recoveryTime, "no transfer", func() error { return m4.process.Load().TransferLeader(w.ctx, "m2") })
		w.writeThrough(m2, recoveryTime)
	})
}

func TestLeaderDoesNotRemoveItself(t *testing.T) {
	scenario(t, func(w *world, m1, m2, _ *host) {
		leader := m1.process.Load()
		w.must(leader.RemoveMember(w.ctx, "m3"))
		w.crash(m2, true)
		err := leader.RemoveMember(w.ctx, "m1")
		w.expectf(errors.Is(err, raft.ErrRefused), "without a successor: %v", err)
		w.awaitProgress()
		w.must(leader.TransferLeader(w.ctx, "m1"))
		w.must(leader.RemoveMember(w.ctx, "m1"))
		w.writeThrough(m2, 0)
	})
}

// The heir's disk hangs at each step of its election. At one, it has a higher term and has asked nobody for a vote.
func TestHeirThatHangsStopsNobody(t *testing.T) {
	for step := range int64(8) {
		t.Run(fmt.Sprint(step), func(t *testing.T) {
			scenario(t, func(w *world, m1, m2, _ *host) {
				w.must(m1.process.Load().TransferLeader(w.ctx, "m2"))
				w.awaitProgress()
				m1.hangWrite(step + 1)
				_ = m2.process.Load().TransferLeader(w.ctx, "m1")
				w.awaitProgress(m1)
			})
		})
	}
}

// The leader's connections are reset, and then its address drops packets, as when its pod is deleted by force.
func TestDialToLostLeaderHoldsNoWrite(t *testing.T) {
	scenario(t, func(w *world, m1, m2, m3 *host) {
		w.crash(m1, true)
		m1.keepOff()
		w.net.Reset("m2", simnet.Both, 1)
		w.net.Reset("m3", simnet.Both, 1)
		for w.leader() == nil {
			w.sleep(100 * time.Millisecond)
		}
		w.writeThrough(m2, 0)
		w.writeThrough(m3, 0)
	})
}

// m1 has connections left from when it led, and they have been reset since.
func TestElectionSurvivesOldConnections(t *testing.T) {
	scenario(t, func(w *world, m1, m2, m3 *host) {
		heal := w.isolate(m1)
		w.writeThrough(m3, recoveryTime)
		heal()
		w.awaitProgress()
		w.net.Reset("m1", simnet.Outgoing, 1)
		w.sleep(time.Second)
		term := w.leader().term()
		w.must(m2.process.Load().TransferLeader(w.ctx, "m1"))
		w.sleep(100 * time.Millisecond)
		w.expectf(w.leader() == m1.process.Load() && w.leader().term() == term+1, "m1 has not won its election")
	})
}
