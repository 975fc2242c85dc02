package raft

import (
	"cmp"
	"errors"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/raft/disk"
)

// A member that joins with an empty folder passes through the cluster's old configurations. If its name was used
// before, it has a vote in some of them, and the first or a recovered member has the only one. It would elect itself
// and begin a second history. So it does not campaign until its log has what the leader had committed when it joined.

var errJoining = errors.New("this member has just joined, and cannot become the leader until it has caught up")

// noteJoining records on disk how far an empty log has to get, before the append adds to it.
func (n *Node) noteJoining(a *hraft.AppendEntriesRequest) error {
	last, old := n.raft.LastIndex(), n.agreement.doubts.Load().Joining
	goal := old
	switch {
	case a.Term < n.raft.CurrentTerm():
	case old == 0 && last == 0: // a leader that has just started knows no commit index
		goal = cmp.Or(a.LeaderCommitIndex, a.PrevLogEntry)
	case old > 0 && last >= old:
		goal = 0
		n.setTimeouts(n.leeway.current()) // see voteGuard
	case a.LeaderCommitIndex > 0:
		goal = min(old, a.LeaderCommitIndex)
	}
	if goal == old {
		return nil
	}
	return n.saveDoubts(func(d *disk.Doubts) { d.Joining = goal })
}

// joining reports whether a log that ends at last may end in a configuration from before this member joined.
func (n *Node) joining(last uint64) bool { return last < n.agreement.doubts.Load().Joining }
