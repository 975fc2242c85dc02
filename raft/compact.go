package raft

import (
	"errors"
	"math/rand/v2"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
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
	pause, before := n.cfg.SnapshotInterval, n.raft.LastIndex()
	for retry.Sleep(n.ctx, pause+rand.N(n.cfg.SnapshotInterval)) {
		last := n.raft.LastIndex()
		due, calm := n.snapshotDue(last), last <= before+n.cfg.TrailingLogs/2
		before = last
		var err error
		if due {
			err = n.await(n.raft.Snapshot())
			calm = n.raft.LastIndex() <= last+n.cfg.TrailingLogs/2
		}
		// A spare that is too far from the newest snapshot is no fallback, and each round would take another.
		if err == nil && calm && n.lacksFallback() {
			err = n.await(n.raft.Snapshot())
		}
		if err == nil || errors.Is(err, hraft.ErrNothingNewToSnapshot) {
			pause = n.cfg.SnapshotInterval
		} else { // raft has logged it
			pause = min(2*pause, n.longestSnapshotPause())
		}
	}
}

// longestSnapshotPause is for snapshots that keep failing. Each attempt may fill the disk for a moment.
func (n *Node) longestSnapshotPause() time.Duration { return 32 * n.cfg.SnapshotInterval }

func (n *Node) snapshotDue(last uint64) bool {
	s := n.Stats()
	entries := max(last, s.SnapshotIndex) - s.SnapshotIndex
	return entries >= n.cfg.SnapshotThreshold && worthSnapshot(entries, n.fsm.unsavedBytes(), uint64(s.SnapshotBytes))
}

// lacksFallback reports whether a start after a crash would depend on the newest snapshot alone.
func (n *Node) lacksFallback() bool {
	list, _ := n.folder.Snapshots.List()
	if len(list) == 0 {
		return false
	}
	var older uint64 // without one, the log must be whole
	if len(list) > 1 {
		older = list[1].Index
	}
	inLog := func(index uint64) bool { return n.logs.GetLog(index, new(hraft.Log)) == nil }
	return older < list[0].Index && !(inLog(older+1) && inLog(list[0].Index))
}

// worthSnapshot reports whether the log behind a snapshot has grown to half of its size.
func worthSnapshot(entries, commandBytes, snapshotBytes uint64) bool {
	return snapshotBytes <= smallSnapshot || entries*entryOverhead+commandBytes >= snapshotBytes/2
}
