package raft

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

// Eraser is a StateMachine that deletes data which must not stay on disk. The node then purges its log and its
// snapshots within Config.PurgeAfter, because on a quiet cluster nothing else would replace them.
type Eraser interface {
	// Erasures MUST have grown when an ApplyBatch or a Restore returns that has deleted such data. It MUST NOT block.
	Erasures() uint64
}

// purges tracks whether this member's folder holds erased data.
type purges struct {
	wake retry.Signal

	mu    sync.Mutex
	seen  uint64 // the machine's Erasures
	noted bool   // the folder says that a purge is due
}

// noteErasures runs after each change of the machine and before any snapshot of it. A crash before the note is on disk
// therefore has the erasure applied again.
func (n *Node) noteErasures() {
	e, ok := n.cfg.Machine.(Eraser)
	if !ok {
		return
	}
	p := &n.purges
	p.mu.Lock()
	defer p.mu.Unlock()
	count := e.Erasures()
	if count == p.seen {
		return
	}
	p.seen = count
	p.wake.Notify()
	if !p.noted {
		err := n.folder.SetPurgeDue(true)
		if p.noted = err == nil; err != nil {
			n.log.Warn("cannot record that destroyed secrets must be purged from the raft log; they may remain there "+
				"if this member restarts first", "error", err)
		}
	}
}

// keepPurging lets one purge serve all erasures of a period. What was due before the start does not wait, so that
// restarts cannot put it off.
func (n *Node) keepPurging(due bool) {
	if due { // after a crash the erasure may have to be applied again first
		ctx, cancel := context.WithTimeout(n.ctx, n.cfg.PurgeAfter)
		_ = n.WaitComplete(ctx)
		cancel()
	}
	for ; ; due = false {
		if !due {
			select {
			case <-n.ctx.Done():
				return
			case <-n.purges.wake:
			}
			if !retry.Sleep(n.ctx, n.cfg.PurgeAfter) {
				return
			}
		}
		// After a start raft takes no snapshot until it has heard from a leader.
		backoff := retry.Backoff{Min: n.cfg.HeartbeatTimeout, Max: max(n.cfg.HeartbeatTimeout, n.cfg.PurgeAfter/3)}
		for began := time.Now(); ; {
			err := n.purge()
			if err == nil {
				break
			}
			if time.Since(began) > n.cfg.LeaderWait && n.ctx.Err() == nil {
				n.log.Warn("cannot purge destroyed secrets from the raft log, where they remain encrypted; trying "+
					"again", "error", err)
			}
			if !backoff.Wait(n.ctx) {
				return
			}
		}
	}
}

// purge leaves only snapshots that have all that is applied now, and the log from the last applied command on.
func (n *Node) purge() error {
	p := &n.purges
	n.fsm.driving.Lock() // so that the count and the index belong together
	p.mu.Lock()
	select {
	case <-p.wake:
	default:
	}
	seen, index := p.seen, n.fsm.appliedIndex()
	p.mu.Unlock()
	n.fsm.driving.Unlock()
	if index == 0 {
		return errors.New("the state is not rebuilt yet")
	}
	if n.checkCovered(index) != nil {
		if err := n.await(n.raft.Snapshot()); err != nil {
			return fmt.Errorf("taking a snapshot: %w", err)
		}
		if err := n.checkCovered(index); err != nil {
			return err
		}
	}
	// A follower that still lacks one of these entries will need the whole snapshot.
	if !retry.Sleep(n.ctx, n.cfg.HeartbeatTimeout) {
		return ErrClosed
	}
	n.takeSpare(index)
	if err := n.folder.Snapshots.RemoveBefore(index); err != nil {
		return fmt.Errorf("removing old snapshots: %w", err)
	}
	// The last command stays, because raft compares it with the leader's when the next one comes.
	if first, _ := n.logs.FirstIndex(); first != 0 && first < index {
		if err := n.failStop.DeleteRange(first, index-1); err != nil {
			return err
		}
	}
	if err := n.failStop.Wipe(n.ctx); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.seen != seen {
		return nil
	}
	p.noted = false
	return n.folder.SetPurgeDue(false)
}

// takeSpare takes a second snapshot that has the index. With the log gone, damage to a sole one would end this member
// at its next crash. A failure does not hold up the purge.
func (n *Node) takeSpare(index uint64) {
	if list, _ := n.folder.Snapshots.List(); len(list) > 1 && list[1].Index >= index {
		return
	}
	if err := n.await(n.raft.Snapshot()); err != nil && n.ctx.Err() == nil {
		n.log.Warn("cannot take a spare snapshot; there is no fallback if the current snapshot is damaged",
			"error", err)
	}
}

// checkCovered checks that raft needs no entry up to index any more, and that its snapshot can be read back.
func (n *Node) checkCovered(index uint64) error {
	list, err := n.folder.Snapshots.List()
	if err != nil {
		return fmt.Errorf("listing snapshots: %w", err)
	}
	at, _ := strconv.ParseUint(n.raft.Stats()["last_snapshot_index"], 10, 64)
	if at < index || len(list) == 0 || list[0].Index < index {
		return fmt.Errorf("no Raft snapshot includes entry %d yet", index)
	}
	return n.folder.Snapshots.Verify(list[0].ID)
}
