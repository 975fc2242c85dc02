package raft

import (
	"context"
	"errors"
	"slices"
	"sync"

	"countersign.io/countersign/internal/task/retry"
)

var errRemoved = errors.New("this member was removed from the cluster")

// removal is whether this member was removed.
type removal struct {
	once       sync.Once
	done       chan struct{}
	superseded bool // the report came from a later era; set before done is closed
}

func (r *removal) init() { r.done = make(chan struct{}) }

func (r *removal) happened() bool { return retry.Closed(r.done) }

// Removed is closed when this member learns of its removal. It asks the leader once the heartbeats stop. From then on
// it requests no votes. Joining again takes an empty folder, or at least a restart.
func (n *Node) Removed() <-chan struct{} { return n.removal.done }

// Superseded reports, once Removed is closed, whether a restored or recovered cluster excluded this member. This
// member's folder may then hold the only copy of some writes.
func (n *Node) Superseded() bool { return n.removal.happened() && n.removal.superseded }

func (n *Node) removed(by string, superseded bool) {
	n.removal.once.Do(func() {
		n.removal.superseded = superseded
		n.log.Warn("this member was removed from the cluster and should be stopped; to join again, a machine needs "+
			"an empty data directory and a new token, and a pod needs a restart",
			"learned_from", by)
		close(n.removal.done)
	})
}

// confirmNonMember reports, on the leader only, whether a quorum has agreed that id is not a member.
func (n *Node) confirmNonMember(ctx context.Context, id string) bool {
	if !n.IsLeader() || !n.changing.tryLock() {
		return false
	}
	// No change is under way and earlier leaders' changes are committed, so this membership is committed.
	term, members := n.raft.CurrentTerm(), n.Members()
	n.changing.unlock()
	if len(members) == 0 || slices.ContainsFunc(members, func(m Member) bool { return m.ID == id }) {
		return false
	}
	// It might have been added again by a later leader that this one does not know of.
	return n.confirmTerm(ctx, term) && n.raft.CurrentTerm() == term
}

// checkRemoval acts on a status which says that this member was removed. The sender must be in this member's
// configuration, because a hint may lead to another cluster. A sole voter believes no such status.
func (n *Node) checkRemoval(peer string, st status) {
	if !st.Gone {
		return
	}
	members := n.Members()
	if slices.ContainsFunc(members, func(m Member) bool { return m.ID == peer }) && !n.votesAlone(members) {
		n.removed(peer, eraOf(st.LastTerm) > eraOf(n.raft.CurrentTerm()))
	}
}
