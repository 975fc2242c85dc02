package raft

import (
	"slices"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/raft/disk"
)

// earlyLog is the log as raft writes it. A leader sends new commands to its followers while it writes them itself; raft
// would send them afterwards, so that a commit took two writes in a row. DESIGN.md argues why this is safe.
type earlyLog struct {
	*disk.FailStop
	t *transport
}

// earlyBatch is what the leader is writing.
type earlyBatch struct {
	entries []*hraft.Log
	written chan struct{} // closed when the write has ended
}

// StoreLogs implements hraft.LogStore. It returns when the entries are on this member's disk, like any log's.
func (l earlyLog) StoreLogs(entries []*hraft.Log) error {
	other := func(e *hraft.Log) bool { return e.Type != hraft.LogCommand || e.Term != entries[0].Term }
	if len(entries) > 0 && !slices.ContainsFunc(entries, other) && !l.Broken() {
		defer l.t.offer(entries)()
	}
	return l.FailStop.StoreLogs(entries)
}

// offer gives entries to every pipeline, without blocking. The caller calls written when its own write has ended.
func (t *transport) offer(entries []*hraft.Log) (written func()) {
	b := &earlyBatch{entries: entries, written: make(chan struct{})}
	set := func(to *earlyBatch) {
		t.mu.Lock()
		defer t.mu.Unlock()
		for p := range t.pipelines {
			if p.early.Store(to); to != nil {
				p.wake.Notify()
			}
		}
	}
	set(b)
	return func() {
		close(b.written)
		set(nil) // from here on raft sends them
	}
}

// sendEarly sends the batch that the leader is writing, if it follows directly on what this follower has been sent.
func (p *pipeline) sendEarly() {
	p.send.Lock()
	defer p.send.Unlock()
	b := p.early.Load()
	if b == nil || b.entries[0].Term != p.last.Term || b.entries[0].Index != p.sent+1 {
		return
	}
	say := p.last // header, term and leader as raft sets them
	say.PrevLogEntry, say.PrevLogTerm, say.Entries = p.sent, p.sentTerm, b.entries
	if index, term := p.newestCommitted(); term == say.Term && index <= p.sent {
		say.LeaderCommitIndex = max(say.LeaderCommitIndex, index)
	}
	_, _ = p.appendLocked(&say, new(hraft.AppendEntriesResponse)) // an error shows in raft's own next append
}

// withoutSent returns an append of raft's without what sendEarly has sent. The caller holds p.send.
func (p *pipeline) withoutSent(args *hraft.AppendEntriesRequest) *hraft.AppendEntriesRequest {
	if args.Term != p.last.Term || args.PrevLogEntry >= p.sent {
		return args
	}
	rest := *args
	rest.PrevLogEntry, rest.PrevLogTerm = p.sent, p.sentTerm
	for len(rest.Entries) > 0 && rest.Entries[0].Index <= p.sent {
		rest.Entries = rest.Entries[1:]
	}
	return &rest
}

// awaitOwnWrite holds back a follower's answer until the leader has written the entries too. Raft does not expect a
// follower to be ahead of its log, and would send it a snapshot if the pipeline broke just then.
func (p *pipeline) awaitOwnWrite(f hraft.AppendFuture) {
	b := p.early.Load()
	if b == nil {
		return
	}
	if sent := f.Request().Entries; len(sent) > 0 && sent[len(sent)-1].Index >= b.entries[0].Index {
		select {
		case <-b.written:
		case <-p.done:
		}
	}
}
