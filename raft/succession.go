package raft

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
)

// succession replaces a leader whose process has ended, without waiting for the heartbeat timeout. Silence never starts
// it, so a leader that is only slow keeps its place. DESIGN.md has the argument.
type succession struct {
	wake retry.Signal  // a raft connection from another member has ended
	lost atomic.Uint64 // the term whose leader this member has found dead; 0 if none
}

// watchSuccession looks after the leader whenever a connection ends.
func (n *Node) watchSuccession() {
	for {
		select {
		case <-n.ctx.Done():
			return
		case <-n.succession.wake:
			n.succeed()
		}
	}
}

// succeed starts an election if a majority finds the leader dead and this member is the best to follow it. It ends
// at the latest when raft's heartbeat timeout makes this member forget the leader.
func (n *Node) succeed() {
	term := n.raft.CurrentTerm()
	address, leader := n.raft.LeaderWithID()
	orphaned := func() bool {
		_, now := n.raft.LeaderWithID()
		return now == leader && n.raft.CurrentTerm() == term && !n.mux.hearsLeader(string(leader), term)
	}
	if leader == "" || leader == n.self || !orphaned() {
		return
	}
	ctx := n.ctx
	defer n.succession.lost.Store(0)
	// A dying process may close its listener after its connections, and the others may notice later than this member.
	backoff := retry.Backoff{Min: 2 * time.Millisecond, Max: max(2*time.Millisecond, n.cfg.HeartbeatTimeout/10)}
	for orphaned() && !n.closing.Load() {
		if n.succession.lost.Load() != term && n.portRefuses(ctx, string(leader), string(address)) {
			n.succession.lost.Store(term)
		}
		if n.succession.lost.Load() == term && n.isSuccessor(ctx, string(leader), term) && orphaned() {
			n.log.Info("the leader's process has exited; starting an election", "leader", leader, "term", term)
			n.campaign()
			return
		}
		if !backoff.Wait(ctx) {
			return
		}
	}
}

// hearsLeader reports whether a connection is open on which the member has led in the term.
func (m *mux) hearsLeader(id string, term uint64) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	for c := range m.conns {
		if c.leads == term && (c.peer == id || c.peer == "") {
			return true
		}
	}
	return false
}

// portRefuses reports whether the member's host says that nobody listens at the address.
func (n *Node) portRefuses(ctx context.Context, id, address string) bool {
	ctx, cancel := context.WithTimeout(ctx, n.leeway.current())
	defer cancel()
	conn, err := n.cfg.Dial(ctx, id, address)
	if err == nil {
		conn.Close()
	}
	return errors.Is(err, syscall.ECONNREFUSED)
}

// isSuccessor asks the other voters. It takes the place of raft's pre-vote, which they would refuse.
func (n *Node) isSuccessor(ctx context.Context, leader string, term uint64) bool {
	return successor(n.followerStatuses(ctx, leader, n.leeway.current()/4), term) == n.cfg.ID
}

// followerStatuses returns one status for each voter. The leader is not asked.
func (n *Node) followerStatuses(ctx context.Context, leader string, wait time.Duration) []status {
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	voters := slices.DeleteFunc(n.Members(), func(m Member) bool { return !m.Voter })
	all := make([]status, len(voters)) // the leader's stays empty
	voters = slices.DeleteFunc(voters, func(m Member) bool { return m.ID == leader })
	copy(all, n.statuses(ctx, voters, func(status) {}))
	return all
}

// statuses asks the members at once, and calls answered after each answer. The status of a silent one is empty.
func (n *Node) statuses(ctx context.Context, members []Member, answered func(status)) []status {
	all := make([]status, len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		if m.ID == n.cfg.ID {
			all[i] = n.status()
			continue
		}
		wg.Go(func() {
			if st, err := n.askStatus(ctx, m); err == nil {
				all[i] = st
				answered(st)
			}
		})
	}
	wg.Wait()
	return all
}

// successor takes one status for each voter. If a majority has lost the leader of the term, it returns the voter with
// the longest log.
func successor(voters []status, term uint64) string {
	lost := 0
	for _, st := range voters {
		if st.Lost == term {
			lost++
		}
	}
	if lost <= len(voters)/2 {
		return ""
	}
	return longestLog(voters)
}

// longestLog returns the voter with the longest log, and of several the first by name, so that the votes are not split.
func longestLog(voters []status) string {
	return slices.MaxFunc(voters, func(a, b status) int {
		return cmp.Or(cmp.Compare(a.LastTerm, b.LastTerm), cmp.Compare(a.Last, b.Last), cmp.Compare(b.ID, a.ID))
	}).ID
}

// campaign gives raft the request with which a leader hands over. Raft then asks for votes at once, and the others
// grant them although they still know a leader.
func (n *Node) campaign() {
	// If raft hangs, the request is withdrawn: later it would depose the next leader.
	ctx, cancel := context.WithTimeout(n.ctx, n.cfg.HeartbeatTimeout)
	defer cancel()
	n.transport.call(hraft.RPC{Command: &hraft.TimeoutNowRequest{RPCHeader: n.header()}}, ctx.Done())
}
