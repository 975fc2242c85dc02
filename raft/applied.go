package raft

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strconv"
	"time"
)

const (
	// What was applied is written down within appliedPollInterval, and at the most once in appliedSaveInterval, however
	// many commands come.
	appliedPollInterval = 100 * time.Millisecond
	appliedSaveInterval = time.Second
	// replayBatch is how many entries raft waits for at the most while an old log is replayed beside it.
	replayBatch = 64
)

// past is what the state machine had applied when this member ended, as far as that is known. A machine that was closed
// cleanly proves nothing: it may have been so after a crash, before a leader gave it the rest.
type past struct {
	had  uint64 // it had this command at least
	last uint64 // and nothing beyond this entry, the last of the log then
	log  bool   // the log has what was applied up to had
}

// loadApplied reads what the state machine had applied before this start. A bad file does not prevent the start: the
// member then waits for a leader, as it would without the file.
func (n *Node) loadApplied() past {
	r, err := n.folder.ReadApplied()
	if err != nil && !errors.Is(err, fs.ErrNotExist) { // a new folder has none, nor has that of an older release
		n.log.Warn("going on without knowing how far the state had got; a leader will tell",
			"file", n.folder.AppliedPath(), "error", err)
	}
	last, _ := n.logs.LastIndex()
	if in, ok := n.logs.AppliedAt(r.Index); ok && in == r {
		return past{had: r.Index, last: last, log: true}
	}
	if list, err := n.folder.Snapshots.List(); r.Index == 0 || err == nil && len(list) > 0 && r.Index <= list[0].Index {
		return past{last: last}
	}
	n.log.Error("the log lacks an entry that this member had applied: it is an older copy, or another's; remove this member, and join it again with an empty folder, or restore a backup if there is no other",
		"entry", r.Index, "log_ends_at", last)
	return past{had: r.Index, last: last}
}

// persistApplied keeps saving the applied index until the node closes. After a crash the entries beyond the saved index
// are in the log, and Whole waits for them.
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
		if applied < n.past.had && n.Staleness() == Never {
			continue // what is on record is still to come
		}
		at = time.Now()
		if r, ok := n.logs.AppliedAt(applied); ok { // else a snapshot has it
			err := n.folder.WriteApplied(r)
			if err != nil && !failing {
				n.log.Warn("writing down how far the state has got fails; after a crash this member will need a leader to have it again",
					"error", err)
			}
			if failing = err != nil; failing {
				continue
			}
		}
		written = applied
	}
}

// replay applies what the state machine had applied before this start. Raft gives it the same again once there is a
// leader; the state machine's adapter skips what it has.
func (n *Node) replay() {
	if !n.past.log {
		return
	}
	// All up to the snapshot is in the state: raft counts a snapshot only after it was restored, or written from the
	// state.
	at, err := strconv.ParseUint(n.raft.Stats()["last_snapshot_index"], 10, 64)
	for err == nil && at < n.past.had && n.ctx.Err() == nil {
		at, err = n.fsm.replay(n.logs, at, n.past.had)
	}
	if err != nil {
		n.log.Warn("bringing the state up to date from the log alone failed; a leader will do it", "error", err)
	}
}

// Whole waits until the state machine has all that this member knows to be committed, and all that it had applied
// before it was started, so that nothing is missing that somebody may have read or been told here. Mostly that needs no
// leader. But commands at the end of the log, of the last second before a crash or never committed, may have been
// applied or not; and so may all of the log after a crash of a release that did not write down how far it had got. Then
// the error says up to where.
func (n *Node) Whole(ctx context.Context) error {
	need, err := n.logs.CommandUpTo(max(n.past.last, n.raft.CommitIndex()))
	if err != nil {
		return fmt.Errorf("looking for the last command in the log: %w", err)
	}
	need = max(need, n.past.had)
	if n.fsm.wait(ctx, n.ctx.Done(), need) {
		return nil
	}
	return fmt.Errorf("the state ends at entry %d, and this member may have had up to entry %d before it was restarted",
		n.fsm.appliedIndex(), need)
}
