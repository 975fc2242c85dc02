package raft

import (
	"errors"
	"fmt"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/raft/disk"
)

// checkStart compares the state machine with the folder, and reports whether raft must restore it from a snapshot.
func (n *Node) checkStart() (restore bool, err error) {
	applied, err := n.cfg.Machine.AppliedIndex()
	if err != nil {
		return false, fmt.Errorf("reading the state machine's index: %w", err)
	}
	if restore, err = n.folder.CheckStart(applied); err == nil && !restore {
		var newest disk.Position
		newest, err = n.folder.NewestSnapshot() // raft continues from there
		n.fsm.delivered = newest.Index
		n.fsm.advance(applied)
	}
	return restore, err
}

// start makes the raft and the goroutines around it.
func (n *Node) start(restore bool) error {
	notify, purgeDue := make(chan bool, 16), n.folder.PurgeDue()
	conf := n.cfg.hraft(restore, notify)
	if n.cfg.Bootstrap {
		if err := n.bootstrap(conf); err != nil {
			return fmt.Errorf("bootstrapping raft: %w", err)
		}
	}
	n.failStop = disk.NewFailStop(n.logs, n.fail)
	n.failStop.Watch(n.watchWrite)
	if err := n.dropSupersededLog(); err != nil {
		return err
	}
	votes := &voteGuard{StableStore: n.failStop, n: n}
	r, err := hraft.NewRaft(conf, watchedFSM{n.fsm, n}, n.failStop, votes, n.folder.Snapshots, n.transport)
	if err != nil {
		return fmt.Errorf("starting raft: %w", errors.Join(err, n.fsm.restoreFailure()))
	}
	n.failStop.MarkRunning()
	n.raft = r
	votes.raft.Store(r)
	close(n.started)
	n.admission.begin(n.Members())
	n.spawn(n.enforceAdmission)
	n.spawn(n.mux.accept)
	n.spawn(func() { n.watchLeadership(notify) })
	n.spawn(n.followLeeway)
	n.spawn(n.watchSuccession)
	n.spawn(n.runBatches)
	n.spawn(n.runDiscovery)
	n.spawn(n.replay)
	n.spawn(n.watchAgreement)
	n.spawn(n.persistApplied)
	n.spawn(n.checkSnapshots)
	n.spawn(n.keepCompacting)
	n.spawn(func() { n.keepPurging(purgeDue) })
	n.watchLeader()
	n.spawn(n.transport.deliverHeartbeats)
	n.spawn(n.keepFresh)
	n.spawn(n.runWatchdog)
	n.spawn(n.confidence.run)
	n.spawn(n.probeDisk)
	if n.votesAlone(n.Members()) { // no timeout could bring another leader
		n.spawn(n.campaign)
	}
	return nil
}

// bootstrap writes the configuration of a cluster of one, if the folder is empty.
func (n *Node) bootstrap(conf *hraft.Config) error {
	// A crash between the two writes of an earlier bootstrap leaves term 1 and no entry: nothing was voted
	// for and nobody else knows of it, so it is done again rather than refused for ever.
	if err := n.logs.UndoPartialBootstrap(); err != nil {
		return err
	}
	err := hraft.BootstrapCluster(conf, n.logs, n.logs, n.folder.Snapshots, n.transport,
		soleVoter(n.cfg.ID, n.cfg.Address))
	if errors.Is(err, hraft.ErrCantBootstrap) {
		return nil
	}
	return err
}

// checkSnapshots verifies the snapshots that the start did not need to read. Another member or the next start may need
// them. It logs any damage and takes a new snapshot.
func (n *Node) checkSnapshots() {
	damage, err := n.folder.Snapshots.VerifyAll()
	if err != nil {
		n.log.Warn("listing snapshots failed", "error", err)
	}
	if damage == nil || n.ctx.Err() != nil {
		return
	}
	n.log.Error("a snapshot is damaged on disk, but the state is intact and a new snapshot will replace it; check "+
		"the disk",
		"error", damage)
	if !n.insistOnSnapshot() {
		return
	}
	if err := n.folder.Snapshots.RemoveDamaged(); err != nil {
		n.log.Warn("removing a damaged snapshot failed", "error", err)
	}
	n.insistOnSnapshot() // two are kept, so this pushes out one whose state is damaged
}

// insistOnSnapshot reports false if the node closes before a snapshot is taken.
func (n *Node) insistOnSnapshot() bool {
	backoff := retry.Backoff{Min: n.cfg.HeartbeatTimeout, Max: max(n.cfg.HeartbeatTimeout, n.longestSnapshotPause())}
	for {
		// Raft logs a failure.
		err := n.await(n.raft.Snapshot())
		if errors.Is(err, hraft.ErrNothingNewToSnapshot) { // after a start, until a leader has sent an entry
			backoff.Reset()
		}
		if err == nil || !backoff.Wait(n.ctx) {
			return err == nil
		}
	}
}
