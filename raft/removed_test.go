package raft

import (
	"bytes"
	"errors"
	"fmt"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"
)

func gone(m *member) bool {
	select {
	case <-m.Removed():
		return true
	default:
		return false
	}
}

// TestRemoved: a member learns that it was removed while it was up, while it was down, and again after a restart;
// nobody else does, and then it asks for no vote.
func TestRemoved(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"up", "down", "leader"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, 3, nil)
			m := c.follower()
			if kind == "leader" {
				m = c.leader()
			}
			if kind == "down" {
				m.crash()
			}
			rest := c.others(m)
			if err := rest[0].RemoveMember(within(t), m.name); err != nil && !errors.Is(err, ErrUnknownOutcome) {
				t.Fatal(err)
			}
			if kind == "down" {
				c.start(m, false)
			}
			eventually(t, "it knows", func() bool { return gone(m) })
			if m.Superseded() {
				t.Error("it was its own cluster that removed it")
			}
			_, err := m.Propose(within(t), []byte("late"))
			if !errors.Is(err, ErrNoLeader) || !errors.Is(err, errRemoved) {
				t.Errorf("a write at the removed member: got %v, want no leader because of the removal", err)
			}
			c.members = rest
			c.voting(2)
			m.Close()
			c.start(m, false)
			eventually(t, "it knows again", func() bool { return gone(m) })
			c.propose(rest[0], "x")
			// It would force one after the other. A starved machine has elections of its own, but a quiet second comes.
			eventually(t, "nobody forces an election", func() bool {
				term := rest[0].raft.CurrentTerm()
				time.Sleep(time.Second) // can only miss a fault
				return rest[0].raft.CurrentTerm() == term
			})
			for _, o := range rest {
				if gone(o) {
					t.Errorf("%s takes itself for removed", o.name)
				}
			}
			// Added again, with the folder it has, it is one again once it starts anew.
			c.add(rest[0], m.name, m.address)
			m.Close()
			c.start(m, false)
			c.members = append(rest, m)
			c.voting(3)
			c.propose(m, "back")
			if gone(m) {
				t.Error("takes itself for removed though it was added again")
			}
		})
	}
}

// A member ignores false and outdated reports of its removal.
func TestNotRemoved(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	m := c.follower()
	for peer, w := range map[string]status{
		"m9": {ID: "m9", Gone: true}, "": {ID: "m1", Gone: true}, c.leader().name: {},
	} {
		m.checkRemoval(peer, w)
		if gone(m) {
			t.Fatalf("believed %q: %+v", peer, w)
		}
	}
	// Only a leader that a quorum confirms says so.
	leader := c.leader()
	eventually(t, "the leader knows who is no member", func() bool {
		leader = c.leader()
		return leader.confirmNonMember(within(t), "stranger")
	})
	if confirmNonMember := leader.confirmNonMember(within(t), m.name); confirmNonMember {
		t.Error("the leader says that a member is none")
	}
	if confirmNonMember := m.confirmNonMember(within(t), "stranger"); confirmNonMember && m != leader {
		t.Error("a follower says who is no member")
	}
	c.isolate(leader, true)
	if confirmNonMember := leader.confirmNonMember(within(t), "stranger"); confirmNonMember {
		t.Error("a leader that is cut off says who is no member")
	}
	// A member that has not been added yet does not count as removed.
	lone := &member{name: "lone", dir: t.TempDir() + "/lone", machine: &machine{}}
	c.start(lone, false)
	lone.checkRemoval("m1", status{ID: "m1", Gone: true})
	if gone(lone) {
		t.Error("one that never was a member takes itself for removed")
	}
	sole := newCluster(t, 1, nil).members[0]
	sole.checkRemoval("m1", status{ID: "m1", Gone: true})
	if gone(sole) {
		t.Error("the only member takes itself for removed")
	}
}

// After a member is removed and rejoins under its name, the leader still sends an old snapshot meant for the
// predecessor. The member must ignore the membership in it.
func TestSnapshotOfThePast(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	l, f := c.leader(), c.follower()
	then, err := l.machine.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	at, term := l.raft.AppliedIndex(), l.raft.CurrentTerm()
	for i := range 5 {
		c.propose(l, fmt.Sprint("later ", i))
	}
	f.settled(within(t))
	var data bytes.Buffer
	if _, err := then.WriteTo(&data); err != nil {
		t.Fatal(err)
	}
	list := hraft.Configuration{Servers: []hraft.Server{{ID: l.self, Address: hraft.ServerAddress(l.address)}}}
	var resp hraft.InstallSnapshotResponse
	if err := l.transport.InstallSnapshot(f.self, hraft.ServerAddress(f.address), &hraft.InstallSnapshotRequest{
		RPCHeader: hraft.RPCHeader{
			ProtocolVersion: hraft.ProtocolVersionMax, ID: []byte(l.name), Addr: []byte(l.address),
		},
		SnapshotVersion:    1,
		Term:               term,
		LastLogIndex:       at,
		LastLogTerm:        term,
		Configuration:      hraft.EncodeConfiguration(list),
		ConfigurationIndex: 1, Size: int64(data.Len()),
	}, &resp, &data); err != nil || !resp.Success {
		t.Errorf("%+v, %v", resp, err)
	}
	if got := len(f.Members()); got != 3 || gone(f) {
		t.Errorf("%s knows %d members, and takes itself for removed: %t", f.name, got, gone(f))
	}
	c.propose(l, "last")
	c.same("later 0", "later 1", "later 2", "later 3", "later 4", "last")
}
