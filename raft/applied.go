package raft

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strconv"
	"time"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/raft/disk"
)

const (
	// The applied index is saved within appliedPollInterval of a change, and at most once per appliedSaveInterval.
	appliedPollInterval = 100 * time.Millisecond
	appliedSaveInterval = time.Second
	// replayBatch bounds how many replayed entries raft may have to wait for.
	replayBatch = 64
)

// lastRun bounds how far the state machine had got when this member last stopped. A cleanly closed machine proves
// nothing: it may have been closed after a crash, before a leader had sent it the rest.
type lastRun struct {
	had  uint64 // it had applied at least this command
	last uint64 // and at most this entry, the last in the log
	log  bool   // the log holds the entries up to had
}

// loadApplied reads what the state machine had applied before this start. A bad file does not prevent the start: the
// member then waits for a leader, as it would without the file.
func (n *Node) loadApplied() lastRun {
	r, err := n.folder.ReadApplied()
	if err != nil && !errors.Is(err, fs.ErrNotExist) { // a new folder has none, nor has that of an older release
		n.log.Warn("cannot read the last applied Raft index; this member needs a leader to catch up",
			"file", n.folder.AppliedPath(), "error", err)
	}
	last, _ := n.logs.LastIndex()
	switch witnessed := n.readWitness(); {
	case !n.inLog(witnessed) && !n.inSnapshot(witnessed):
		r = witnessed
	case n.inLog(r):
		return lastRun{had: r.Index, last: last, log: true}
	case n.inSnapshot(r):
		return lastRun{last: last}
	}
	n.log.Error("the Raft log lacks an entry that this member had applied, so it is an older copy or belongs to "+
		"another member. This member does not vote until it has caught up with a leader. If no leader can be "+
		"elected, run countersign cluster recover on the member with the newest data, or restore a backup",
		"entry", r.Index, "log_ends_at", last)
	return lastRun{had: r.Index, last: last}
}

func (n *Node) inLog(r disk.Applied) bool {
	in, ok := n.logs.AppliedAt(r.Index)
	return ok && in == r
}

func (n *Node) inSnapshot(r disk.Applied) bool {
	list, err := n.folder.Snapshots.List()
	return r.Index == 0 || err == nil && len(list) > 0 && r.Index <= list[0].Index
}

// readWitness reads Config.Witness. A missing or bad file proves nothing, and is written anew.
func (n *Node) readWitness() (r disk.Applied) {
	if n.cfg.Witness == "" {
		return r
	}
	raw, err := durable.ReadPrivateFile(n.cfg.Witness, 256)
	if err == nil {
		r, err = disk.ParseApplied(raw)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		n.log.Warn("cannot check whether the raft directory is an older copy; using it as it is",
			"file", n.cfg.Witness, "error", err)
	}
	return r
}

func (n *Node) writeWitness(r disk.Applied) error {
	if n.cfg.Witness == "" {
		return nil
	}
	return durable.WriteFile(n.cfg.Witness, r.Marshal(), 0o600)
}

// saveApplied records that the entry at index was applied.
func (n *Node) saveApplied(index uint64) error {
	r, ok := n.logs.AppliedAt(index)
	if !ok { // a snapshot has it
		return n.writeWitness(disk.Applied{Index: index})
	}
	return errors.Join(n.writeWitness(r), n.folder.WriteApplied(r))
}

// hadBefore is the entry that the state must reach to be as complete as before this start. Lost entries count only
// until the member has caught up: a cluster that was recovered without them never gets them back.
func (n *Node) hadBefore() uint64 {
	if n.lastRun.log || n.lostEntries() {
		return n.lastRun.had
	}
	return 0
}

var errLostEntries = errors.New("this member has lost part of its Raft log, and does not vote until it has caught up")

// lostEntries reports whether this member may lack entries that it acknowledged. Its vote could then elect a leader
// that lacks them too.
func (n *Node) lostEntries() bool {
	return n.lastRun.had > 0 && !n.lastRun.log && n.fresh.age() == Never
}

// persistApplied keeps saving the applied index until the node closes. After a crash the entries beyond the saved index
// are in the log, and WaitComplete waits for them.
func (n *Node) persistApplied() {
	tick := time.NewTicker(appliedPollInterval)
	defer tick.Stop()
	var written uint64
	var at time.Time
	failing := false
	for {
		select {
		case <-n.ctx.Done():
			return
		case <-tick.C:
		}
		applied := n.fsm.appliedIndex()
		if applied == written || time.Since(at) < appliedSaveInterval {
			continue
		}
		if applied < n.lastRun.had && n.Staleness() == Never {
			continue // the replay has not reached the saved index yet
		}
		at = time.Now()
		err := n.saveApplied(applied)
		if err != nil && !failing {
			n.log.Warn("cannot save the last applied Raft index; after a crash, this member will need a leader to "+
				"catch up",
				"error", err)
		}
		if failing = err != nil; failing {
			continue
		}
		written = applied
	}
}

// replay applies what the state machine had applied before this start. Raft gives it the same again once there is a
// leader; the state machine's adapter skips what it has.
func (n *Node) replay() {
	defer func() { n.replayed.Store(int64(time.Since(n.opened))) }()
	if !n.lastRun.log {
		return
	}
	// The state includes the snapshot: raft counts a snapshot only after restoring it or writing it from the state.
	at, err := strconv.ParseUint(n.raft.Stats()["last_snapshot_index"], 10, 64)
	for err == nil && at < n.lastRun.had && n.ctx.Err() == nil {
		at, err = n.fsm.replay(n.logs, at, n.lastRun.had)
	}
	if err != nil {
		n.log.Warn("cannot replay the local Raft log; this member needs a leader to catch up", "error", err)
	}
}

// WaitComplete waits until the state machine has every entry that this member knows to be committed or had applied
// before it started. The state then has everything that a client may have read here. That usually needs no leader. But
// the last commands in the log may or may not have been applied, if they are uncommitted or from the second before a
// crash. The same holds for the whole log after a crash of a release that did not save its applied index. The error
// then names the index in doubt.
func (n *Node) WaitComplete(ctx context.Context) error {
	if err := n.Agreement().Err(); err != nil {
		return err
	}
	need, err := n.logs.CommandUpTo(max(n.lastRun.last, n.raft.CommitIndex()))
	if err != nil {
		return fmt.Errorf("cannot read this member's Raft log: %w", err)
	}
	need = max(need, n.hadBefore())
	if n.fsm.wait(ctx, n.ctx.Done(), need) {
		return nil
	}
	return fmt.Errorf("this member is still catching up. It has applied the Raft log only up to entry %d, but may "+
		"have reached entry %d before its restart",
		n.fsm.appliedIndex(), need)
}
