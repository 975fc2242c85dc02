package raft

import (
	"math/rand/v2"

	"countersign.io/countersign/internal/retry"
)

const (
	// smallSnapshot is a size, in bytes, that costs too little to wait for.
	smallSnapshot = 4 << 20
	// entryOverhead is about what an entry takes in the log beside its command, in bytes.
	entryOverhead = 64
)

// keepCompacting takes snapshots, after which raft shortens the log, until the node closes. Raft's own rule counts only
// entries, so that changing everything would cost the square of the state's size.
func (n *Node) keepCompacting() {
	for retry.Sleep(n.ctx, n.cfg.SnapshotInterval+rand.N(n.cfg.SnapshotInterval)) {
		s := n.Stats()
		entries := max(n.raft.LastIndex(), s.SnapshotIndex) - s.SnapshotIndex
		size := uint64(s.SnapshotBytes)
		if entries < n.cfg.SnapshotThreshold || !worthSnapshot(entries, n.fsm.unsavedBytes(), size) {
			continue
		}
		err := n.await(n.raft.Snapshot()) // raft logs a failure, and the next round tries again
		if err == nil && size > smallSnapshot && entries > n.cfg.TrailingLogs {
			n.takeSpare(s.SnapshotIndex + 1) // the log no longer reaches back to the older snapshot
		}
	}
}

// worthSnapshot reports whether the log behind a snapshot has grown to half of its size.
func worthSnapshot(entries, commandBytes, snapshotBytes uint64) bool {
	return snapshotBytes <= smallSnapshot || entries*entryOverhead+commandBytes >= snapshotBytes/2
}
