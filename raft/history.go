package raft

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
	"sort"
	"sync"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/raft/disk"
)

// Raft assumes that every leader has all committed entries, and lets a leader overwrite a follower's log without
// checking. A disk that was rolled back breaks the assumption. This file checks it before raft sees a request.

// maxTerms is how many terms a termHistory remembers.
const maxTerms = 1024

// termHistory has the earliest known committed entry of each term that snapshots have replaced. A leader sends it with
// a snapshot, so that the receiver can tell whether the snapshot continues its own history.
type termHistory struct {
	mu     sync.Mutex
	starts []disk.Position // in order
}

func (h *termHistory) add(more []disk.Position) (all []disk.Position, changed bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	all = slices.Concat(h.starts, more)
	slices.SortFunc(all, func(a, b disk.Position) int {
		return cmp.Or(cmp.Compare(a.Term, b.Term), cmp.Compare(a.Index, b.Index))
	})
	all = slices.CompactFunc(all, func(a, b disk.Position) bool { return a.Term == b.Term })
	all = all[max(0, len(all)-maxTerms):]
	changed, h.starts = !slices.Equal(all, h.starts), all
	return all, changed
}

func (h *termHistory) clear() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.starts = nil
}

// termsOf returns the history that came with a snapshot, including the snapshot's last entry.
func termsOf(req *hraft.InstallSnapshotRequest) (starts []disk.Position) {
	if json.Unmarshal(req.Peers, &starts) != nil || len(starts) > maxTerms { // the history is optional
		starts = nil
	}
	return append(starts, disk.Position{Term: req.LastLogTerm, Index: req.LastLogIndex})
}

// withTerms adds the history to a request. It uses the field Peers, which raft reads only for snapshots of version 0.
// No release has written that version.
func (h *termHistory) withTerms(req *hraft.InstallSnapshotRequest) *hraft.InstallSnapshotRequest {
	h.mu.Lock()
	defer h.mu.Unlock()
	out := *req
	out.Peers, _ = json.Marshal(h.starts) // numbers always encode
	return &out
}

func (n *Node) loadTerms() {
	starts, err := n.folder.ReadTerms()
	if err != nil {
		n.log.Warn("cannot read the history of Raft terms; continuing without it", "error", err)
	}
	n.terms.add(starts)
}

func (n *Node) rememberTerms(starts []disk.Position) {
	if all, changed := n.terms.add(starts); changed {
		if err := n.folder.WriteTerms(all); err != nil {
			n.log.Warn("cannot save the history of Raft terms", "error", err)
		}
	}
}

// rememberLogTerms runs before a snapshot lets raft compact the log.
func (n *Node) rememberLogTerms() {
	<-n.started // raft's goroutines begin before n.raft is set
	end := n.raft.CommitIndex()
	previous, err := n.folder.NewestSnapshot()
	if err != nil {
		return
	}
	var starts []disk.Position
	var first, probe hraft.Log
	for i := previous.Index + 1; i <= end && n.logs.GetLog(i, &first) == nil; {
		starts = append(starts, disk.Position{Term: first.Term, Index: i})
		i += 1 + uint64(sort.Search(int(end-i), func(k int) bool {
			return n.logs.GetLog(i+1+uint64(k), &probe) != nil || probe.Term != first.Term
		}))
	}
	n.rememberTerms(starts)
}

// conflict stops following the leader of a term, whose log contradicts the committed entry at index. Either side may be
// the wrong one, so compare asks the voters.
func (n *Node) conflict(term, index uint64, reason string) {
	first := false
	n.updateAgreement(func(a *Agreement) {
		if first = term > a.conflictAt.Term; first {
			a.Conflict, a.conflictAt = reason, disk.Position{Term: term, Index: index}
		}
	})
	if first {
		n.log.Error("the leader's Raft log conflicts with this member's, so this member stops serving requests while "+
			"it compares with the others; "+seeRunbook,
			"reason", reason)
		n.agreement.conflicted.Notify()
	}
}

// checkHistory records a conflict if a request shows that a current leader's log differs from what is committed here.
func (n *Node) checkHistory(command any) {
	h := n.committedHistory()
	term := n.raft.CurrentTerm() // read after the end, so a leader of this term must have all entries up to there
	conflict := func(leader []byte, term, index uint64) {
		n.conflict(term, index, fmt.Sprintf("this member has committed up to entry %d, but leader %s has a different "+
			"entry %d; a member's disk was probably rolled back", h.end, leader, index))
	}
	switch c := command.(type) {
	case *hraft.AppendEntriesRequest:
		if c.Term < term {
			return
		}
		if h.contradicts(disk.Position{Term: c.PrevLogTerm, Index: c.PrevLogEntry}, nil) {
			conflict(c.ID, c.Term, c.PrevLogEntry)
			return
		}
		for _, e := range c.Entries {
			if e.Index <= h.end && h.contradicts(disk.Position{Term: e.Term, Index: e.Index}, entrySum(e)) {
				conflict(c.ID, c.Term, e.Index)
				return
			}
		}
	case *hraft.InstallSnapshotRequest:
		if c.Term < term {
			return
		}
		for _, p := range termsOf(c) {
			if h.contradicts(p, nil) {
				conflict(c.ID, c.Term, p.Index)
				return
			}
		}
	}
}

// committedHistory is this member's snapshot and log, up to an entry that it knows to be committed.
type committedHistory struct {
	logs     *disk.Log
	snapshot func() (disk.Position, error)
	end      uint64
}

func (n *Node) committedHistory() committedHistory {
	h := committedHistory{
		logs: n.logs, snapshot: sync.OnceValues(n.folder.NewestSnapshot),
		end: max(n.raft.CommitIndex(), n.fsm.appliedIndex()),
	}
	if n.lastRun.log {
		h.end = max(h.end, n.lastRun.had)
	}
	return h
}

// committedEntry is a sample of a member's committed history.
type committedEntry struct {
	disk.Position
	Sum []byte `json:"sum,omitempty"` // see entrySum; empty if a snapshot has replaced the entry
}

func entrySum(e *hraft.Log) []byte {
	sum := sha256.Sum256(e.Data)
	return append(sum[:], byte(e.Type))
}

// sampleHistory returns committed entries by which a member that has reached index can recognize another history.
func (n *Node) sampleHistory(index uint64) (sample []committedEntry) {
	h := n.committedHistory()
	snapshot, err := h.snapshot()
	if err != nil {
		return nil
	}
	starts, _ := n.terms.add(nil)
	for _, p := range starts {
		sample = append(sample, committedEntry{Position: p})
	}
	var e hraft.Log
	if index = min(index, h.end); index > snapshot.Index && n.logs.GetLog(index, &e) == nil {
		sample = append(sample, committedEntry{disk.Position{Term: e.Term, Index: index}, entrySum(&e)})
	}
	return append(sample, committedEntry{Position: snapshot})
}

func (h committedHistory) contradictsAny(sample []committedEntry) bool {
	return slices.ContainsFunc(sample, func(e committedEntry) bool { return h.contradicts(e.Position, e.Sum) })
}

// contradicts reports whether an entry at p is certainly not part of this history. If its sum is given, the contents
// are compared too: a member that was rolled back forgets its vote, so one term can have two leaders.
func (h committedHistory) contradicts(p disk.Position, sum []byte) bool {
	if p.Index == 0 || p.Index > h.end {
		return false
	}
	var own hraft.Log
	inLog := h.logs.GetLog(p.Index, &own) == nil
	if inLog && own.Term == p.Term && (len(sum) == 0 || bytes.Equal(entrySum(&own), sum)) {
		return false
	}
	switch snapshot, err := h.snapshot(); {
	case err != nil:
		return false
	case p.Index > snapshot.Index:
		return inLog
	case p.Index == snapshot.Index:
		return p.Term != snapshot.Term
	default: // below an installed snapshot, the log may still hold entries that were never committed
		return p.Term > snapshot.Term
	}
}
