package raft

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// A connection to the wrong member is refused, whether Dial or the node detects it.
func TestOnlyTheOneDialed(t *testing.T) {
	t.Parallel()
	var loose atomic.Bool
	c := newCluster(t, 3, func(c *Config) {
		dial := c.Dial
		c.Dial = func(ctx context.Context, id, address string) (net.Conn, error) {
			if loose.Load() {
				id = ""
			}
			return dial(ctx, id, address)
		}
	})
	m := c.members[0]
	// The network refuses, as TLS does.
	if _, err := m.connect(within(t),
		peerAddress{"m2", c.members[2].address}); !contains(err, "the certificate is that of") {
		t.Errorf("dialing m2 where m3 is: %v", err)
	}
	// Dial that does not check: the peer is looked at again.
	loose.Store(true)
	if _, err := m.connect(within(t), peerAddress{"m2", c.members[2].address}); !errors.Is(err, errOther) {
		t.Errorf("dialing m2 where m3 is, unchecked: %v", err)
	}
	if _, err := m.connect(within(t), peerAddress{"m3", c.members[2].address}); err != nil {
		t.Errorf("dialing m3: %v", err)
	}
}

// A command that the leader's check refuses never enters the log, whichever member proposes it.
func TestCheck(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, func(c *Config) {
		c.Check = func(cmd []byte) error {
			if strings.HasPrefix(string(cmd), "bad") {
				return fmt.Errorf("no %q here", cmd)
			}
			return nil
		}
	})
	c.propose(c.leader(), "good")
	for _, m := range c.members {
		before := c.leader().raft.LastIndex()
		_, err := m.Propose(within(t), []byte("bad "+m.name))
		if !errors.Is(err, ErrRefused) || !contains(err, `no "bad `+m.name) {
			t.Errorf("%s: %v", m.name, err)
		}
		if after := c.leader().raft.LastIndex(); after != before {
			t.Errorf("%s: the log grew from %d to %d", m.name, before, after)
		}
	}
	c.propose(c.follower(), "good too")
	c.same("good", "good too")
}

func TestReadBarrier(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	for i := range 10 {
		cmd := fmt.Sprint(i)
		c.propose(c.members[i%3], cmd)
		for _, m := range c.members {
			if err := m.ReadBarrier(within(t)); err != nil {
				t.Fatalf("%s: %v", m.name, err)
			}
			if m.machine.has(cmd) != 1 {
				t.Fatalf("%s: barrier returned before %s was applied", m.name, cmd)
			}
		}
	}
	// It costs no entry.
	before := c.leader().raft.LastIndex()
	for _, m := range c.members {
		if err := m.ReadBarrier(within(t)); err != nil {
			t.Fatal(err)
		}
	}
	if after := c.leader().raft.LastIndex(); after != before {
		t.Errorf("the log grew from %d to %d", before, after)
	}
}

// TestReadBarrierOfExLeader: cut off from the others it never says that it is up to date, also not in the lease,
// in which it still takes itself for the leader.
func TestReadBarrierOfExLeader(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, func(c *Config) { c.LeaderWait = 2 * time.Second })
	old := c.leader()
	c.propose(old, "before")
	c.isolate(old, true)
	if _, err := old.readIndex(); !errors.Is(err, errNotExecuted) {
		t.Errorf("read index of a leader that was cut off: %v", err)
	}
	rest := c.others(old)
	eventually(t, "the others have a leader", func() bool { return rest[0].IsLeader() || rest[1].IsLeader() })
	c.propose(rest[0], "unseen")
	if err := old.ReadBarrier(within(t)); !errors.Is(err, ErrNoLeader) || errors.Is(err, ErrUnknownOutcome) {
		t.Errorf("barrier of an ex-leader: %v", err)
	}
	if old.machine.has("unseen") != 0 {
		t.Fatal("not cut off")
	}
	c.isolate(old, false)
	eventually(t, "a barrier on the ex-leader", func() bool { return old.ReadBarrier(within(t)) == nil })
	if old.machine.has("unseen") != 1 {
		t.Error("a read after the barrier is stale")
	}
	// A term in which others voted is no longer confirmed, even if this member still led.
	if yes := c.leader().confirmTerm(within(t), c.leader().raft.CurrentTerm()-1); yes {
		t.Error("an old term is confirmed")
	}
}

func TestTransferLeader(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	for range 2 {
		for _, to := range c.members {
			by, term := c.members[0], c.leader().raft.CurrentTerm()
			if err := by.TransferLeader(within(t), to.name); err != nil {
				t.Fatalf("to %s: %v", to.name, err)
			}
			eventually(t, to.name+" leads", func() bool { return to.IsLeader() })
			if n := to.raft.CurrentTerm() - term; n > 3 { // one, and some that a starved machine adds
				t.Errorf("the transfer to %s took %d elections", to.name, n)
			}
			c.propose(by, "x"+to.name+fmt.Sprint(to.raft.CurrentTerm()))
		}
	}
	former := c.leader()
	if err := c.follower().TransferLeader(within(t), ""); err != nil {
		t.Fatal(err)
	}
	eventually(t, "another leads", func() bool { return c.leader() != former })
	for _, to := range []string{"nobody", strings.Repeat("x", 2000)} {
		if err := c.members[1].TransferLeader(within(t), to); !errors.Is(err, ErrRefused) {
			t.Errorf("to %.10s: %v", to, err)
		}
	}
	lone := newCluster(t, 1, nil).members[0]
	if err := lone.TransferLeader(within(t), ""); !errors.Is(err, ErrRefused) {
		t.Errorf("of a cluster of one: %v", err)
	}
	if err := lone.TransferLeader(within(t), "m1"); err != nil {
		t.Errorf("to itself: %v", err)
	}
}

func TestHealth(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, func(c *Config) {
		c.Info = func() []byte { return []byte("info of " + c.ID) }
	})
	c.propose(c.leader(), "x")
	for _, m := range c.members {
		eventually(t, "all are well at "+m.name, func() bool {
			all, err := m.Health(within(t))
			if err != nil || len(all) != 3 {
				t.Fatalf("%v, %v", all, err)
			}
			for _, h := range all {
				if !h.Reachable || h.Applied == 0 || h.Last < h.Applied || h.Commit < h.Applied ||
					h.LastContact > 5*time.Second ||
					string(h.Info) != "info of "+h.ID || !h.Voter {
					return false
				}
			}
			return FailureTolerance(all) == 1
		})
	}
	dead, asked := c.follower(), c.leader()
	dead.crash()
	all, err := asked.Health(within(t))
	if err != nil || len(all) != 3 {
		t.Fatalf("%v, %v", all, err)
	}
	for _, h := range all {
		if h.Reachable == (h.ID == dead.name) || (h.Problem == "") != h.Reachable {
			t.Errorf("%+v", h)
		}
	}
	if got := FailureTolerance(all); got != 0 {
		t.Errorf("failure tolerance %d", got)
	}
	// Without a leader it works as well.
	for _, m := range c.members {
		if m != dead && m != asked {
			m.crash()
		}
	}
	all, err = asked.Health(within(t))
	if err != nil || len(all) != 3 || FailureTolerance(all) != -1 {
		t.Errorf("%v, %v", all, err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	if _, err := asked.Health(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("cancelled: %v", err)
	}
	asked.Close()
	if _, err := asked.Health(within(t)); !errors.Is(err, ErrClosed) {
		t.Errorf("closed: %v", err)
	}
}

// besideHungMember returns a leader whose only peer takes connections and says nothing.
func besideHungMember(t *testing.T) *member {
	t.Helper()
	c := newCluster(t, 1, nil)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	c.net.mu.Lock()
	c.net.names[l.Addr().String()] = "hung" // or the network would refuse it at once
	c.net.mu.Unlock()
	if err := c.members[0].AddMember(within(t), "hung", l.Addr().String()); err != nil {
		t.Fatal(err)
	}
	return c.members[0]
}

// TestHealthOfHungMember: one that takes connections and says nothing costs a bounded time.
func TestHealthOfHungMember(t *testing.T) {
	t.Parallel()
	m := besideHungMember(t)
	all, err := m.Health(within(t))
	if err != nil || len(all) != 2 || all[1].Reachable || all[1].Problem == "" {
		t.Errorf("%+v, %v", all, err)
	}
}

// Requests of a non-member are refused, even with a valid certificate.
func TestStrangerIsRefused(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	out := c.follower()
	leader := c.leader()
	if err := leader.RemoveMember(within(t), out.name); err != nil {
		t.Fatal(err)
	}
	l, err := out.connect(within(t), peerAddress{leader.name, leader.address})
	if err != nil {
		t.Fatal(err)
	}
	for _, req := range []request{
		{kindPropose, []byte("evil")}, {kindAdd, []byte("x\x00127.0.0.1:9")}, {kindRemove, []byte(leader.name)},
		{kindTransfer, nil}, {kindReadIndex, nil},
	} {
		if _, err := l.ask(within(t), req); !errors.Is(err, errNotExecuted) || !contains(err, "is not a member") {
			t.Errorf("%d: %v", req.kind, err)
		}
	}
	c.members = c.others(out)
	c.propose(leader, "fine")
	if leader.machine.has("evil") != 0 {
		t.Error("a stranger's command was carried out")
	}
}

// Nobody can connect to the member that is asked, so only the others' answers show it the leader.
func TestHealthAtAMemberWithAClosedPort(t *testing.T) {
	t.Parallel()
	var closed atomic.Value
	c := newCluster(t, 3, func(c *Config) {
		dial := c.Dial
		c.Dial = func(ctx context.Context, id, address string) (net.Conn, error) {
			if closed.Load() == address {
				return nil, errors.New("dropped")
			}
			return dial(ctx, id, address)
		}
	})
	m := c.follower()
	closed.Store(m.address)
	c.isolate(m, true)
	c.isolate(m, false)
	eventually(t, "it names the leader, and that no member may fail", func() bool {
		all, err := m.Health(within(t))
		own := slices.IndexFunc(all, func(h MemberHealth) bool { return h.ID == m.name })
		known, _ := m.Leader()
		return err == nil && known == "" && FailureTolerance(all) == 0 &&
			strings.Contains(all[own].Problem, "has not heard from the leader") &&
			slices.ContainsFunc(all, func(h MemberHealth) bool { return h.Leader && h.Reachable && h.ID != m.name })
	})
}

func TestMarkLeader(t *testing.T) {
	const long = 2 * behindAfter
	for name, c := range map[string]struct {
		known    string           // the leader that m0 knows
		contacts [3]time.Duration // negative: no answer
		want     string
	}{
		"all is well":                  {"m1", [3]time.Duration{time.Second, 0, time.Second}, "m1 leads"},
		"an election":                  {"", [3]time.Duration{long, long, -1}, ""},
		"a silent leader":              {"m1", [3]time.Duration{time.Second, -1, long}, "m1 leads"},
		"another does not hear it":     {"m1", [3]time.Duration{time.Second, 0, long}, "m1 leads, m2 is deaf"},
		"this one does not hear it":    {"", [3]time.Duration{2 * healthWait, 0, time.Second}, "m0 is deaf, m1 leads"},
		"a leader of an earlier term":  {"", [3]time.Duration{time.Second, 0, 0}, "m2 leads"},
		"a follower of a slow machine": {"m1", [3]time.Duration{2 * healthWait, 0, 2 * healthWait}, "m1 leads"},
	} {
		all, statuses := make([]MemberHealth, 3), make([]status, 3)
		for i, contact := range c.contacts {
			id := fmt.Sprint("m", i)
			all[i] = MemberHealth{Member: Member{ID: id, Voter: true, Leader: id == c.known}, Problem: "silent"}
			if contact >= 0 {
				all[i].Reachable, all[i].Problem, all[i].LastContact = true, "", contact
				statuses[i] = status{ID: id, Contact: contact, LastTerm: uint64(i)}
			}
		}
		markLeader(all, statuses, "m0")
		var got []string
		for _, h := range all {
			if h.Leader {
				got = append(got, h.ID+" leads")
			}
			if h.Reachable && h.Problem != "" {
				got = append(got, h.ID+" is deaf")
			}
		}
		if strings.Join(got, ", ") != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

// A copy of a member has announced its address, and has stopped. The first answer must not call the original lost.
func TestHealthAfterACopyHasStopped(t *testing.T) {
	t.Parallel()
	const refuses, hangs = "refuses:1", "hangs:1"
	c := newCluster(t, 3, func(c *Config) {
		dial := c.Dial
		c.Dial = func(ctx context.Context, id, address string) (net.Conn, error) {
			switch address {
			case refuses:
				return nil, errors.New("refused")
			case hangs:
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return dial(ctx, id, address)
		}
	})
	asked := c.follower()
	original := slices.DeleteFunc(c.others(asked), (*member).IsLeader)[0]
	for _, copied := range []string{refuses, hangs} {
		if copied == hangs {
			asked.duplicates.record(duplicate{original.name, original.address, copied, time.Now()})
		}
		// A busy machine may miss the time limit, so each attempt begins anew.
		eventually(t, "the original is found instead of "+copied, func() bool {
			asked.peers.retainLinks(nil)
			asked.addresses.found(original.name, copied)
			all, err := asked.Health(within(t))
			return err == nil && slices.ContainsFunc(all, func(h MemberHealth) bool {
				return h.ID == original.name && h.Reachable && h.Address == original.address
			})
		})
	}
}

func TestHealthUntilLeavesAHungMember(t *testing.T) {
	t.Parallel()
	m := besideHungMember(t)
	for _, enough := range []bool{true, false} {
		all, err := m.HealthUntil(within(t), func([]MemberHealth) bool { return enough })
		if err != nil || !all[0].Reachable || all[1].Reachable || all[1].TimedOut == enough {
			t.Errorf("health = %+v, %v; want the hung member to have had all its time: %t", all, err, !enough)
		}
	}
}

// FailureTolerance is how many more voters may fail, of those in the list that can commit, before there is no
// quorum; negative when there is none already.
func FailureTolerance(members []MemberHealth) int {
	voters, up := 0, 0
	for _, m := range members {
		if m.Voter {
			voters++
			if m.Reachable && m.Problem == "" {
				up++
			}
		}
	}
	return up - (voters/2 + 1)
}
