package raft

import (
	"sync"
	"sync/atomic"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/retry"
)

// pipeline is raft's pipeline of appends to one follower, on which the leader also says at once that an
// entry is committed. By itself raft says so with the next append, or up to twice CommitTimeout later: a
// follower would see a lone write some 75 ms late.
//
// This is safe. The message is an empty append with the entry (index, term) as the previous entry and index as the
// commit index. It is sent only after raft gave the entry to the state machine, so it is committed under any later
// leader too. A follower acts on it only if it has exactly that entry, and logs that share an entry share all earlier
// ones.
type pipeline struct {
	hraft.AppendPipeline
	t   *transport
	out chan hraft.AppendFuture // the answers, for raft

	send     sync.Mutex // one append at a time; guards the following
	last     hraft.AppendEntriesRequest
	sent     uint64 // index of the last entry sent
	sentTerm uint64 // and its term

	early atomic.Pointer[earlyBatch] // nil unless the leader is writing

	mu    sync.Mutex
	index uint64 // the newest entry that is known to be committed
	term  uint64
	wake  retry.Signal
	done  chan struct{}
	once  sync.Once
}

// pipelineRoom is for answers that raft may leave unread.
const pipelineRoom = 128

// AppendEntriesPipeline implements hraft.Transport.
func (t *transport) AppendEntriesPipeline(id hraft.ServerID, target hraft.ServerAddress) (hraft.AppendPipeline, error) {
	inner, err := t.NetworkTransport.AppendEntriesPipeline(id, t.target(id, target))
	if err != nil {
		return nil, err
	}
	p := newPipeline(t, inner)
	t.mu.Lock()
	t.pipelines[p] = struct{}{}
	t.mu.Unlock()
	t.n.spawn(p.run)
	go p.drain() // not spawned: raft's shutdown waits for the pipeline, so it must outlive the node's goroutines
	return p, nil
}

func newPipeline(t *transport, inner hraft.AppendPipeline) *pipeline {
	return &pipeline{
		AppendPipeline: inner, t: t, out: make(chan hraft.AppendFuture, pipelineRoom),
		wake: retry.NewSignal(), done: make(chan struct{}),
	}
}

// Consumer implements hraft.AppendPipeline.
func (p *pipeline) Consumer() <-chan hraft.AppendFuture { return p.out }

// drain passes on the answers. Raft stops reading them when a follower refuses an append or has a newer term, but may
// keep sending before it notices. Without a buffer the second such send would block for ever, and so would replication
// to that follower and Close.
func (p *pipeline) drain() {
	for {
		select {
		case <-p.done:
			return
		case f := <-p.AppendPipeline.Consumer():
			p.awaitOwnWrite(f)
			select {
			case p.out <- f:
			case <-p.done:
				return
			}
		}
	}
}

// committed tells every pipeline of the newest committed entry. It does not block.
func (t *transport) committed(index, term uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for p := range t.pipelines {
		p.mu.Lock()
		p.index, p.term = index, term
		p.mu.Unlock()
		p.wake.Notify()
	}
}

// AppendEntries implements hraft.AppendPipeline.
func (p *pipeline) AppendEntries(
	args *hraft.AppendEntriesRequest, resp *hraft.AppendEntriesResponse,
) (hraft.AppendFuture, error) {
	p.send.Lock()
	defer p.send.Unlock()
	rest := p.withoutSent(args)
	if len(args.Entries) > 0 && len(rest.Entries) == 0 && rest.LeaderCommitIndex <= p.last.LeaderCommitIndex {
		return nil, nil // there is nothing new in it; raft takes its futures from Consumer only
	}
	return p.appendLocked(rest, resp)
}

func (p *pipeline) appendLocked(
	args *hraft.AppendEntriesRequest, resp *hraft.AppendEntriesResponse,
) (hraft.AppendFuture, error) {
	f, err := p.AppendPipeline.AppendEntries(args, resp)
	if err == nil {
		p.last, p.sent, p.sentTerm = *args, args.PrevLogEntry, args.PrevLogTerm
		if n := len(args.Entries); n > 0 {
			p.sent, p.sentTerm = args.Entries[n-1].Index, args.Entries[n-1].Term
		}
		p.last.Entries = nil
		p.wake.Notify() // the entry may have been committed by others while this append was on its way here
	}
	return f, err
}

func (p *pipeline) newestCommitted() (index, term uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.index, p.term
}

// Close implements hraft.AppendPipeline.
func (p *pipeline) Close() error {
	p.once.Do(func() {
		p.t.mu.Lock()
		delete(p.t.pipelines, p)
		p.t.mu.Unlock()
		close(p.done)
	})
	return p.AppendPipeline.Close()
}

func (p *pipeline) run() {
	for {
		select {
		case <-p.done:
			return
		case <-p.t.n.ctx.Done():
			return
		case <-p.wake:
			p.sendEarly()
			p.sendCommitIndex()
		}
	}
}

// sendCommitIndex sends the newest commit index unless an append has carried it, or one that is under way will:
// under load it costs nothing.
func (p *pipeline) sendCommitIndex() {
	p.send.Lock()
	defer p.send.Unlock()
	index, term := p.newestCommitted()
	if term != p.last.Term || p.sent != index || p.last.LeaderCommitIndex >= index {
		return
	}
	say := p.last // header, term and leader as raft sets them
	say.PrevLogEntry, say.PrevLogTerm, say.LeaderCommitIndex = index, term, index
	// Raft gets the answer like any other's; an error shows in its own next append.
	if _, err := p.AppendPipeline.AppendEntries(&say, new(hraft.AppendEntriesResponse)); err == nil {
		p.last = say
	}
}
