package raft

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/raft/disk"
)

// ErrDiverged means that this member's state is not the cluster's. Once Run has returned it, a copy is saved. The
// caller then closes the node and the machine and opens both again, which rebuilds the state.
var ErrDiverged = errors.New("this member's state has diverged from the cluster's")

const seeRunbook = "see docs/RUNBOOKS.md#countersignstatediverged"

// Agreement is what a member knows about whether its state is the cluster's.
type Agreement struct {
	// Diverged says how the state was found to be wrong. Empty: it was not.
	Diverged string
	// Conflict says how the leader's log contradicts what is committed here, while no majority has settled which is
	// right. The member keeps its data, refuses that leader's entries, and decides nothing.
	Conflict   string
	conflictAt disk.Position // the leader's term, and the index of the contradicted entry
	// Blocked says why the rebuild of a diverged member cannot begin.
	Blocked string
	// Rebuilding says that the state was discarded, and is not complete again.
	Rebuilding bool
	// Disputed says which members have another state while no state has a majority. The member carries on.
	Disputed string
	// ConfirmedAt is when a majority last had this member's digest. Zero: not since the start.
	ConfirmedAt time.Time
}

// Err says why the state must not be used for decisions, or returns nil.
func (a Agreement) Err() error {
	switch {
	case a.Blocked != "":
		return fmt.Errorf("%w, and cannot be rebuilt: %s; %s", ErrDiverged, a.Blocked, seeRunbook)
	case a.Diverged != "":
		return fmt.Errorf("%w (%s): %s", ErrDiverged, seeRunbook, a.Diverged)
	case a.Conflict != "":
		return fmt.Errorf("%w. It is not yet known whether this member or the leader is wrong. Start and "+
			"upgrade all members so that a majority can decide (%s). Details: %s",
			ErrDiverged, seeRunbook, a.Conflict)
	case a.Rebuilding:
		return fmt.Errorf("%w, and is being rebuilt from the leader; %s", ErrDiverged, seeRunbook)
	}
	return nil
}

// agreement is the node's state for detecting divergence and rebuilding.
type agreement struct {
	machine Comparable    // nil: the machine cannot be compared, and none of this applies
	floor   disk.Position // see disk.Rebuild; set by Open, and in force while Rebuilding
	checked atomic.Bool   // the comparison at the start has run

	ctx    context.Context // ends when the state has diverged, or the node closes
	cancel context.CancelFunc

	conflicted retry.Broadcast // a conflict was found

	saving sync.Mutex                  // held to change doubts
	doubts atomic.Pointer[disk.Doubts] // as on disk; set by Open

	mu  sync.Mutex
	now Agreement
}

// Agreement does not block.
func (n *Node) Agreement() Agreement {
	n.agreement.mu.Lock()
	defer n.agreement.mu.Unlock()
	return n.agreement.now
}

func (n *Node) updateAgreement(change func(*Agreement)) {
	n.agreement.mu.Lock()
	defer n.agreement.mu.Unlock()
	change(&n.agreement.now)
}

// loadDoubts runs in Open. A member that had diverged continues with saving its copy.
func (n *Node) loadDoubts() error {
	d, err := n.folder.ReadDoubts()
	n.agreement.doubts.Store(&d)
	if err != nil || d.Diverged == "" {
		return err
	}
	// A recovery may have left the verdict behind. This member's state is the cluster's since.
	if term, err := n.folder.Log.CurrentTerm(); err != nil {
		return err
	} else if eraOf(term) > d.Era {
		return n.saveDoubts(func(d *disk.Doubts) { *d = disk.Doubts{} })
	}
	n.diverge(d.Diverged)
	return nil
}

// saveDoubts writes only if something changes.
func (n *Node) saveDoubts(change func(*disk.Doubts)) error {
	n.agreement.saving.Lock()
	defer n.agreement.saving.Unlock()
	old := n.agreement.doubts.Load()
	d := *old
	if change(&d); d == *old {
		return nil
	}
	if err := n.folder.WriteDoubts(d); err != nil {
		return err
	}
	n.agreement.doubts.Store(&d)
	return nil
}

// stateInDoubt reports whether the state counts as stale however recent it is.
func (n *Node) stateInDoubt() bool {
	return n.agreement.machine != nil && (!n.agreement.checked.Load() || n.Agreement().Err() != nil)
}

// diverge stops this member's decisions and its log at once. watchAgreement then saves the copy.
func (n *Node) diverge(reason string) {
	first := false
	n.updateAgreement(func(a *Agreement) {
		if first = a.Diverged == ""; first {
			a.Diverged = reason
		}
	})
	if first {
		n.log.Error("this member's state has diverged, so it stops serving requests, saves a copy, and rebuilds the "+
			"state from the leader; "+seeRunbook,
			"reason", reason)
		n.agreement.cancel()
	}
}

// prepareRebuild records the verdict, saves a copy, and only then asks the next Open to discard the data.
func (n *Node) prepareRebuild(reason string) {
	backoff := retry.Backoff{Min: n.cfg.HeartbeatTimeout, Max: 30 * n.cfg.HeartbeatTimeout}
	for saved := false; ; {
		err := n.saveDoubts(func(d *disk.Doubts) { d.Diverged, d.Era = reason, eraOf(n.raft.CurrentTerm()) })
		if n.ctx.Err() != nil {
			return
		}
		n.handOver()
		if err == nil && !saved {
			err = n.saveCopy(reason)
			saved = err == nil
		}
		if saved {
			err = n.folder.WriteRebuild(disk.Rebuild{Floor: n.agreement.floor})
		}
		if err == nil {
			n.fail(fmt.Errorf("%w: %s", ErrDiverged, reason))
			return
		}
		if n.Agreement().Blocked == "" {
			n.log.Error("cannot save a copy of the diverged state, which delays the rebuild; trying again",
				"error", err)
		}
		n.updateAgreement(func(a *Agreement) { a.Blocked = err.Error() })
		if !backoff.Wait(n.ctx) {
			return
		}
	}
}

// resumeRebuild runs in Open, before raft reads the folder. Every step can be repeated after a crash.
func (n *Node) resumeRebuild() error {
	n.agreement.machine, _ = n.cfg.Machine.(Comparable)
	n.agreement.ctx, n.agreement.cancel = context.WithCancel(n.ctx)
	r, err := n.folder.ReadRebuild()
	if r == nil {
		return err
	}
	if n.agreement.machine == nil {
		return errors.New("the state machine does not implement Comparable")
	}
	if !r.Discarded {
		// 1. Record what this member may have acknowledged, before the evidence is gone.
		end, err := n.folder.End()
		if err != nil {
			return err
		}
		if r.Floor.Before(end) {
			r.Floor = end
		}
		if err := n.folder.WriteRebuild(*r); err != nil {
			return err
		}
		// 2. The log and the snapshots go with the state, because either may hold the wrong entry.
		err = errors.Join(n.agreement.machine.Reset(), n.folder.Discard(), n.writeWitness(disk.Applied{}))
		if err != nil {
			return err
		}
		// 3. From here on the log holds new acknowledgements, and must not be discarded again.
		r.Discarded = true
		if err := n.folder.WriteRebuild(*r); err != nil {
			return err
		}
	}
	n.agreement.floor, n.agreement.now.Rebuilding = r.Floor, true
	return nil
}

// finishRebuild returns when no rebuild is under way, or ctx ends.
func (n *Node) finishRebuild(ctx context.Context) {
	backoff := retry.Backoff{Min: n.cfg.HeartbeatTimeout / 4, Max: 2 * n.cfg.HeartbeatTimeout}
	for n.Agreement().Rebuilding && backoff.Wait(ctx) {
		if n.Agreement().Conflict != "" {
			n.compare()
			continue
		}
		if !n.hasLeadersLog(ctx) {
			continue
		}
		n.setTimeouts(n.leeway.current()) // see voteGuard
		var err error
		if n.cfg.Rebuilt != nil {
			err = n.cfg.Rebuilt(ctx)
		}
		if err == nil {
			err = n.folder.EndRebuild()
		}
		n.updateAgreement(func(a *Agreement) { a.Rebuilding = err != nil })
		if err != nil {
			n.log.Warn("finishing the rebuild failed; trying again", "error", err)
		}
	}
}

// hasLeadersLog waits until this member has committed all that the leader has now, and is up to date. That includes
// every entry for which a leader may still count an acknowledgement from before the rebuild.
func (n *Node) hasLeadersLog(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, n.cfg.LeaderWait)
	defer cancel()
	term := n.raft.CurrentTerm()
	id, address := n.Leader()
	if id == "" {
		return false
	}
	leader, _ := n.healthOf(ctx, Member{ID: id, Address: address})
	if !leader.Reachable || leader.LastContact != 0 {
		return false
	}
	for n.raft.CommitIndex() < leader.Last {
		if !retry.Sleep(ctx, retryPause) {
			return false
		}
	}
	return n.ReadBarrier(ctx) == nil && n.raft.CurrentTerm() == term
}

// refusesRequest reports whether raft must not see a request. A diverged member accepts nothing that would change its
// data. A rebuilding member votes as if it still had its old log.
func (n *Node) refusesRequest(command any) bool {
	if n.agreement.machine == nil {
		return false
	}
	n.checkHistory(command)
	a := n.Agreement()
	belowFloor := func(term, index uint64) bool {
		return a.Rebuilding && disk.Position{Term: term, Index: index}.Before(n.agreement.floor)
	}
	switch c := command.(type) {
	case *hraft.RequestVoteRequest:
		return belowFloor(c.LastLogTerm, c.LastLogIndex)
	case *hraft.RequestPreVoteRequest:
		return belowFloor(c.LastLogTerm, c.LastLogIndex)
	case *hraft.TimeoutNowRequest:
		return a.Err() != nil
	case *hraft.AppendEntriesRequest:
		return a.refusesLeader(c.Term)
	case *hraft.InstallSnapshotRequest:
		return a.refusesLeader(c.Term)
	}
	return a.Diverged != ""
}

func (a Agreement) refusesLeader(term uint64) bool {
	return a.Diverged != "" || a.Conflict != "" && a.conflictAt.Term == term
}

// voteGuard keeps a member from voting for itself while it is diverged or joining, or lacks entries that it
// acknowledged. Checking requests is not enough: the first member of a cluster replays a configuration in which it is
// the only voter.
type voteGuard struct {
	hraft.StableStore
	n    *Node
	raft atomic.Pointer[hraft.Raft] // raft runs a moment before this is set
}

// SetUint64 implements hraft.StableStore. A candidate that cannot store its own vote does not count any.
func (g *voteGuard) SetUint64(key []byte, value uint64) error {
	if r := g.raft.Load(); string(key) == "LastVoteTerm" && (r == nil || r.State() == hraft.Candidate) {
		if err := g.n.mayCampaign(); err != nil {
			if r != nil { // each attempt raises the term, so give the others time to elect before the next one
				conf := r.ReloadableConfig()
				conf.ElectionTimeout = 8 * conf.HeartbeatTimeout
				err = errors.Join(err, r.ReloadConfig(conf))
			}
			return err
		}
	}
	return g.StableStore.SetUint64(key, value)
}

func (n *Node) mayCampaign() error {
	a := n.Agreement()
	if a.Err() == nil && !n.joining(0) {
		return nil
	}
	switch end, err := n.folder.End(); {
	case err != nil || a.Diverged != "" || a.Err() != nil && end.Before(n.agreement.floor):
		return errors.Join(a.Err(), err)
	case n.joining(end.Index):
		return errJoining
	}
	return nil
}
