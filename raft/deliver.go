package raft

import (
	"errors"
	"io"
	"net"
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/raft/disk"
)

// This file passes other members' requests to the library, and corrects those that the library would get wrong.
// DESIGN.md lists each correction with its test.

// SetHeartbeatHandler implements hraft.Transport, and discards the handler. The handler changes the term and the role
// concurrently with the library's main goroutine, so that a deposed leader can write an entry in its successor's term
// (hashicorp/raft#695).
func (t *transport) SetHeartbeatHandler(func(hraft.RPC)) {}

// answerHeartbeat answers with this member's term, so that a slow disk here does not cost the leader its lease. The
// library gets the heartbeat afterwards, on its main goroutine.
func (t *transport) answerHeartbeat(rpc hraft.RPC, beat *hraft.AppendEntriesRequest) {
	term := t.n.raft.CurrentTerm()
	current := beat.Term >= term
	rpc.Respond(&hraft.AppendEntriesResponse{RPCHeader: t.n.header(), Term: term, Success: current}, nil)
	if current {
		t.heartbeats.receive(beat.Term)
		t.queueHeartbeat(beat)
	}
}

func (t *transport) queueHeartbeat(beat *hraft.AppendEntriesRequest) {
	t.n.lead.sawTerm(beat.Term)
	select {
	case t.beats <- beat:
	default: // the library is busy, and another heartbeat is waiting for it
	}
}

// deliverHeartbeats runs until the node closes.
func (t *transport) deliverHeartbeats() {
	for {
		select {
		case beat := <-t.beats:
			// One without a sender must not make the library forget a leader that it has heard of meanwhile.
			if len(beat.ID) > 0 || beat.Term > t.n.raft.CurrentTerm() {
				t.call(hraft.RPC{Command: beat}, nil)
			}
		case <-t.n.ctx.Done():
			return
		}
	}
}

// call gives a request to the library's main goroutine and returns the answer. Closing abandon withdraws a request that
// the library has not taken yet.
func (t *transport) call(rpc hraft.RPC, abandon <-chan struct{}) hraft.RPCResponse {
	answer := make(chan hraft.RPCResponse, 1)
	rpc.RespChan = answer
	select {
	case t.rpcs <- rpc:
		select {
		case a := <-answer:
			return a
		case <-t.n.ctx.Done():
		}
	case <-abandon:
	case <-t.n.ctx.Done():
	}
	return hraft.RPCResponse{Error: net.ErrClosed}
}

// deliver handles every request but a heartbeat. Requests take turns, so no other changes the log between the checks
// here and the library's work.
func (t *transport) deliver(conn *trackedConn, rpc hraft.RPC) hraft.RPCResponse {
	if !t.delivering.lockUnless(conn.done) {
		return hraft.RPCResponse{Error: net.ErrClosed}
	}
	defer t.delivering.unlock()
	if t.n.refusesRequest(rpc.Command) {
		if rpc.Reader != nil {
			conn.Close() // the unread snapshot is in the way of the next request
		}
		return hraft.RPCResponse{Error: ErrDiverged}
	}
	switch rpc.Command.(type) {
	case *hraft.RequestPreVoteRequest, *hraft.RequestVoteRequest, *hraft.TimeoutNowRequest:
		if t.n.lostEntries() {
			return hraft.RPCResponse{Error: errLostEntries}
		}
	}
	switch req := rpc.Command.(type) {
	case *hraft.AppendEntriesRequest:
		if err := t.n.noteJoining(req); err != nil {
			t.n.log.Warn("rejecting the leader's log entries", "error", err)
			return hraft.RPCResponse{Error: err}
		}
		// The library would commit up to the end of this member's log, which may have entries that the leader lacks.
		req.LeaderCommitIndex = min(req.LeaderCommitIndex, req.PrevLogEntry+uint64(len(req.Entries)))
		t.skipCompacted(req)
	case *hraft.InstallSnapshotRequest:
		// The library reads the snapshot on its main goroutine, and would wait for ever for a leader that vanishes.
		rpc.Reader = idleTimeoutReader{rpc.Reader, conn, t.n.cfg.RPCTimeout}
		if t.hasSnapshot(req) {
			_, err := io.Copy(io.Discard, rpc.Reader)
			return hraft.RPCResponse{Response: &hraft.InstallSnapshotResponse{Term: req.Term, Success: err == nil}}
		}
		// A candidate in the sender's term would stay one, and never forget this leader. A heartbeat makes it follow.
		t.call(hraft.RPC{Command: &hraft.AppendEntriesRequest{RPCHeader: req.RPCHeader, Term: req.Term}}, conn.done)
		return t.installSnapshot(conn, rpc, req)
	case *hraft.RequestPreVoteRequest:
		t.admitCandidate(&req.RPCHeader, position{req.LastLogIndex, req.LastLogTerm})
	case *hraft.RequestVoteRequest:
		t.admitCandidate(&req.RPCHeader, position{req.LastLogIndex, req.LastLogTerm})
		answer := t.call(rpc, conn.done)
		if vote, ok := answer.Response.(*hraft.RequestVoteResponse); ok && vote.Granted {
			t.n.admission.recordVote(conn.peer, req.Term)
		}
		return answer
	case *hraft.TimeoutNowRequest:
		if t.n.closing.Load() {
			return hraft.RPCResponse{Response: &hraft.TimeoutNowResponse{}, Error: errors.New(refusalStopping)}
		}
	}
	return t.call(rpc, conn.done)
}

// installSnapshot lets the library replace the state, and records that the new one is a copy of the leader's.
func (t *transport) installSnapshot(
	conn *trackedConn, rpc hraft.RPC, req *hraft.InstallSnapshotRequest,
) hraft.RPCResponse {
	if t.n.agreement.machine == nil || req.Term < t.n.raft.CurrentTerm() {
		return t.call(rpc, conn.done)
	}
	if err := t.n.saveDoubts(func(d *disk.Doubts) { d.Snapshot = req.LastLogIndex }); err != nil {
		t.n.log.Warn("rejecting the leader's snapshot, because a write to the data directory failed; check the disk",
			"error", err)
		conn.Close() // the unread snapshot is in the way of the next request
		return hraft.RPCResponse{Error: err}
	}
	answer := t.call(rpc, conn.done)
	if r, ok := answer.Response.(*hraft.InstallSnapshotResponse); ok && r.Success {
		t.n.terms.clear()
		t.n.rememberTerms(termsOf(req))
	}
	return answer
}

// skipCompacted removes from an append the part that this member's snapshot covers. The library looks for the previous
// entry in the log alone. If it is not there, the leader sends a snapshot and then the same append, without end
// (hashicorp/raft#697). What a snapshot covers is committed, so every later leader has it too.
func (t *transport) skipCompacted(a *hraft.AppendEntriesRequest) {
	if first, _ := t.n.logs.FirstIndex(); first != 0 && first <= a.PrevLogEntry {
		return
	}
	list, _ := t.n.folder.Snapshots.List()
	i := slices.IndexFunc(list, func(s *hraft.SnapshotMeta) bool { return s.Index <= t.n.raft.AppliedIndex() })
	if i < 0 || list[i].Index < a.PrevLogEntry {
		return
	}
	snapshot, last, rest := list[i], position{a.PrevLogEntry, a.PrevLogTerm}, a.Entries
	for len(rest) > 0 && rest[0].Index <= snapshot.Index {
		last, rest = position{rest[0].Index, rest[0].Term}, rest[1:]
	}
	if last.term > snapshot.Term || last.index == snapshot.Index && last.term != snapshot.Term {
		return // the leader has another history
	}
	a.PrevLogEntry, a.PrevLogTerm, a.Entries = 0, 0, rest // the library checks no previous entry at index 0
}

// hasSnapshot reports whether this member has every entry that a snapshot covers. Such a snapshot is acknowledged but
// not installed: the library would go back to its membership, and ignore the later changes in the log.
func (t *transport) hasSnapshot(s *hraft.InstallSnapshotRequest) bool {
	return s.Term >= t.n.raft.CurrentTerm() &&
		(s.LastLogIndex <= t.n.raft.AppliedIndex() || t.n.logs.Holds(s.LastLogIndex, s.LastLogTerm))
}

// admitCandidate lets the library consider a candidate whose log is ahead of this member's, even if it has no vote in
// this member's configuration. The entry that gave it its vote may be among those that this member lacks, and the two
// would otherwise refuse each other for ever. The library uses the ID for that check only: it records a vote under the
// candidate's address.
func (t *transport) admitCandidate(candidate *hraft.RPCHeader, last position) {
	own := position{t.n.raft.LastIndex(), t.n.logs.LastTerm(last.term)}
	if last.term < own.term || last.term == own.term && last.index <= own.index {
		return
	}
	members := t.n.Members()
	if i := slices.IndexFunc(members, func(m Member) bool { return m.Voter }); i >= 0 {
		candidate.ID = []byte(members[i].ID)
	}
}

// idleTimeoutReader closes the connection behind a reader if one read takes longer than the timeout.
type idleTimeoutReader struct {
	io.Reader
	conn    io.Closer
	timeout time.Duration
}

func (r idleTimeoutReader) Read(p []byte) (int, error) {
	defer time.AfterFunc(r.timeout, func() { _ = r.conn.Close() }).Stop()
	return r.Reader.Read(p)
}
