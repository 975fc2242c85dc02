package raft

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/raft/disk"
)

// Digest summarizes a state. Equal states have equal digests.
type Digest [32]byte

// Comparable is a StateMachine that members compare with each other, and rebuild if it has diverged.
// docs/dev/DIVERGENCE.md has the design.
type Comparable interface {
	// DigestAt returns the digest of the state after all commands up to index. It MUST report false if index is beyond
	// AppliedIndex, or too old to be remembered. It is called concurrently with other methods, and MUST NOT block.
	DigestAt(index uint64) (Digest, bool)
	// Reset empties the state. The old state MUST NOT come back after a crash.
	Reset() error
}

// digestQuestion is part of a status request. Releases without digests ignore it.
type digestQuestion struct {
	Index uint64 `json:"index"`
	// Only a member with the same term and voters answers. So a majority means the same to both, and a member that a
	// restore or recovery left behind is never compared with the new cluster.
	Term   uint64   `json:"term"`
	Voters []string `json:"voters"`
	// Conflict asks for digestAnswer.History. That needs only the same term, since two histories can differ in voters.
	Conflict bool `json:"conflict,omitempty"`
}

// digestAnswer is part of the status that answers a digestQuestion.
type digestAnswer struct {
	Digest []byte `json:"digest,omitempty"` // empty: the member does not know it
	// LeaderLast is the end of the log if the member leads in the question's term.
	LeaderLast uint64 `json:"leader_last,omitempty"`
	// Copied says that the state came from a leader's snapshot and is not confirmed, so it is no second opinion.
	Copied bool `json:"copied,omitempty"`
	// History is empty if the member has a conflict with the leader itself.
	History []committedEntry `json:"history,omitempty"`
}

// watchAgreement takes a member through the stages of one run, in order.
func (n *Node) watchAgreement() {
	if n.agreement.machine == nil {
		return
	}
	n.finishRebuild(n.agreement.ctx)
	n.keepComparing(n.agreement.ctx)
	if reason := n.Agreement().Diverged; reason != "" {
		n.prepareRebuild(reason)
	}
}

// keepComparing compares this member's state with the voters' until ctx ends.
func (n *Node) keepComparing(ctx context.Context) {
	backoff := retry.Backoff{Min: min(n.cfg.HeartbeatTimeout/4, n.cfg.CompareInterval), Max: n.cfg.CompareInterval}
	for ctx.Err() == nil {
		// The first comparison after catching up comes before the first decision. It need not be conclusive, because
		// the others may be down or of an older release.
		caughtUp := n.agreement.checked.Load()
		conflicted := n.agreement.conflicted.Changed()
		if !caughtUp && n.Agreement().Conflict == "" {
			ctx, cancel := context.WithCancel(ctx)
			n.spawn(func() {
				defer cancel()
				retry.SleepOrWake(ctx, n.cfg.RPCTimeout, conflicted)
			})
			caughtUp = n.ReadBarrier(ctx) == nil
			cancel()
			backoff.Reset()
		}
		conclusive := n.compare()
		n.agreement.checked.Store(caughtUp)
		pause := backoff.Next()
		if n.Agreement().Conflict != "" {
			pause = min(pause, n.cfg.HeartbeatTimeout)
		} else if conclusive && caughtUp {
			backoff.Reset()
			pause = n.cfg.CompareInterval
		}
		retry.SleepOrWake(ctx, pause, conflicted)
	}
}

// digestAt is Comparable.DigestAt for any log index, including raft's own entries after the last command.
func (n *Node) digestAt(index uint64) (Digest, bool) {
	if applied := n.fsm.appliedIndex(); index > applied {
		if index > n.raft.CommitIndex() {
			return Digest{}, false
		}
		// A snapshot may have removed the command from the log, but only after the applied index has changed.
		if command, err := n.logs.CommandUpTo(index); err != nil || command > applied ||
			n.fsm.appliedIndex() != applied {
			return Digest{}, false
		}
		index = applied
	}
	return n.agreement.machine.DigestAt(index)
}

func voterIDs(members []Member) (ids []string) {
	for _, m := range members {
		if m.Voter {
			ids = append(ids, m.ID)
		}
	}
	slices.Sort(ids)
	return ids
}

// answerDigest returns nil if this member takes no part in the comparison.
func (n *Node) answerDigest(ctx context.Context, q *digestQuestion) *digestAnswer {
	own := n.Agreement()
	if q == nil || n.agreement.machine == nil || own.Diverged != "" || own.Rebuilding ||
		n.raft.CurrentTerm() != q.Term {
		return nil
	}
	a := new(digestAnswer)
	if q.Conflict && own.Conflict == "" {
		a.History = n.sampleHistory(q.Index)
	}
	if !slices.Equal(voterIDs(n.Members()), q.Voters) {
		if a.History == nil {
			return nil
		}
		return a
	}
	if n.raft.State() == hraft.Leader {
		a.LeaderLast = n.raft.LastIndex()
	}
	ctx, cancel := context.WithTimeout(ctx, healthWait/2)
	defer cancel()
	d, ok := n.digestAt(q.Index)
	// The asker may be a moment ahead. Raft gives no notice when only the commit index moves.
	for behind := true; !ok && behind && retry.Sleep(ctx, retryPause); {
		behind = n.fsm.appliedIndex() < q.Index
		d, ok = n.digestAt(q.Index)
	}
	if ok {
		a.Digest, a.Copied = d[:], n.stateIsCopied()
	}
	if n.raft.CurrentTerm() != q.Term {
		return nil
	}
	return a
}

func (n *Node) stateIsCopied() bool { return n.agreement.doubts.Load().Snapshot != 0 }

// compare asks the voters for their digests at this member's newest index, and acts on the answers. It reports whether
// they settled the question.
func (n *Node) compare() (conclusive bool) {
	n.updateAgreement(func(a *Agreement) {
		if a.conflictAt.Term < n.raft.CurrentTerm() { // the next leader's requests are checked anew
			a.Conflict = ""
		}
	})
	index := max(n.raft.CommitIndex(), n.fsm.appliedIndex())
	own, ok := n.digestAt(index)
	if !ok {
		index = n.fsm.appliedIndex()
		own, ok = n.digestAt(index)
	}
	if !ok || index == 0 {
		return false
	}
	members := n.Members()
	// The term is read after the index, so the leader of that term must have the entry.
	q := &digestQuestion{Index: index, Term: n.raft.CurrentTerm(), Voters: voterIDs(members)}
	before := n.Agreement()
	q.Conflict = before.Conflict != "" && before.conflictAt.Term == q.Term
	t := n.pollVoters(members, q, own)
	switch {
	case t.isMajority(t.otherHistory):
		n.diverge(fmt.Sprintf("%s; the majority (%s) follows that leader", before.Conflict, joinSorted(t.otherHistory)))
	case t.otherState != nil:
		n.diverge(fmt.Sprintf("this member differs from the majority (%s) at Raft entry %d",
			joinSorted(t.otherState), index))
	case t.isMajority(t.witnesses[own]) || t.isMajority(t.same) && len(t.differing) == 0:
		n.confirm(index, t.isMajority(t.witnesses[own]) || len(t.same) == t.voters)
	default:
		n.dispute(index, t.differing)
		return false
	}
	if q.Conflict && n.Agreement().Diverged == "" && index >= before.conflictAt.Index &&
		slices.Contains(q.Voters, n.cfg.ID) && n.raft.CurrentTerm() == q.Term {
		n.log.Warn("the leader's Raft log conflicts with that of the majority; starting an election")
		n.campaign()
	}
	return true
}

// tally sorts the voters by their answers to one question.
type tally struct {
	voters          int
	same, differing []string            // compared with this member
	witnesses       map[Digest][]string // the holders of each digest, without those that only copied it
	otherState      []string            // a majority of witnesses for another digest, or nil
	otherHistory    []string            // those that follow the leader, and have committed what contradicts this member
}

func (t *tally) isMajority(ids []string) bool { return len(ids) > t.voters/2 }

// pollVoters collects answers until the leader and a deciding majority have answered, or the time is up.
func (n *Node) pollVoters(members []Member, q *digestQuestion, own Digest) *tally {
	ctx, cancel := context.WithTimeout(n.ctx, healthWait)
	defer cancel()
	answers := make(chan status, len(members))
	for _, m := range members {
		if m.Voter && m.ID == n.cfg.ID {
			answers <- status{ID: m.ID, DigestAnswer: &digestAnswer{Digest: own[:], Copied: n.stateIsCopied()}}
		} else if m.Voter {
			n.spawn(func() {
				st, _ := n.askStatusWith(ctx, m, q) // a member that does not answer is not counted
				st.ID = m.ID
				answers <- st
			})
		}
	}
	t := &tally{voters: len(q.Voters), witnesses: map[Digest][]string{}}
	leader, _ := n.Leader()
	history, awaitLeader := n.committedHistory(), leader != ""
	for range q.Voters {
		var st status
		select {
		case st = <-answers:
		case <-ctx.Done():
			return t
		}
		a := cmp.Or(st.DigestAnswer, new(digestAnswer))
		if st.ID == leader {
			awaitLeader = false
			if a.LeaderLast != 0 && a.LeaderLast < q.Index {
				n.conflict(q.Term, q.Index, fmt.Sprintf("this member has applied entry %d, but the log of leader %s "+
					"ends at %d",
					q.Index, leader, a.LeaderLast))
			}
		}
		t.count(st.ID, a, own, q.Conflict && history.contradictsAny(a.History))
		if t.otherState != nil || t.isMajority(t.otherHistory) || t.isMajority(t.witnesses[own]) && !awaitLeader {
			break
		}
	}
	return t
}

func (t *tally) count(id string, a *digestAnswer, own Digest, otherHistory bool) {
	if otherHistory {
		t.otherHistory = append(t.otherHistory, id)
	}
	if len(a.Digest) != len(own) {
		return
	}
	d := Digest(a.Digest)
	switch {
	case d != own:
		t.differing = append(t.differing, id)
	case otherHistory: // entries that change no record can differ too
		return
	default:
		t.same = append(t.same, id)
	}
	if !a.Copied {
		t.witnesses[d] = append(t.witnesses[d], id)
	}
	if d != own && t.isMajority(t.witnesses[d]) {
		t.otherState = t.witnesses[d]
	}
}

// confirm records that a majority has this member's digest. If that is beyond doubt, a state that came from a snapshot
// counts as this member's own from now on.
func (n *Node) confirm(index uint64, beyondDoubt bool) {
	if beyondDoubt {
		if err := n.saveDoubts(func(d *disk.Doubts) {
			if index >= d.Snapshot {
				d.Snapshot = 0
			}
		}); err != nil {
			n.log.Warn("cannot record that the installed snapshot matches the other members", "error", err)
		}
	}
	n.updateAgreement(func(a *Agreement) { a.Disputed, a.ConfirmedAt = "", time.Now() })
}

// dispute raises the alarm if any voter differs.
func (n *Node) dispute(index uint64, differing []string) {
	if len(differing) == 0 {
		return
	}
	if n.Agreement().Disputed == "" {
		n.log.Error("the members have different data, and no majority agrees; "+seeRunbook,
			"entry", index, "differs_from", differing)
	}
	n.updateAgreement(func(a *Agreement) {
		a.Disputed = fmt.Sprintf("this member's state at Raft entry %d differs from that of %s, and no majority of "+
			"members agrees",
			index, joinSorted(differing))
	})
}

func joinSorted(ids []string) string { return strings.Join(slices.Sorted(slices.Values(ids)), ", ") }
