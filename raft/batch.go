package raft

import (
	"context"
	"fmt"
	"time"

	hraft "github.com/hashicorp/raft"
)

const (
	// maxBatch is how many commands raft writes, sends and applies at once. It is raft's default.
	maxBatch = 64
	// batchHold is how long commands wait at the most for the batch before them. Where a commit takes longer, as
	// between distant members, several batches are under way.
	batchHold = 10 * time.Millisecond
	// fairBatch commands are worth a batch without waiting for anything. Many proposers so form two groups, and the
	// processors work for one while the disks work for the other.
	fairBatch = maxBatch / 2
	// After a batch of at least returnFrom commands, the next waits up to returnTime for its proposers to come back.
	returnFrom = 4
	returnTime = 4 * time.Millisecond
)

// outcome is how a request has ended.
type outcome struct {
	a   answer
	err error
}

// proposal is a command on its way into this member's raft.
type proposal struct {
	cmd    []byte
	until  time.Time // raft must have taken it by then
	done   chan outcome
	future hraft.ApplyFuture
}

// enqueue checks a command and hands it to runBatches, which answers on the channel.
func (n *Node) enqueue(ctx context.Context, cmd []byte) (<-chan outcome, error) {
	if check := n.cfg.Check; check != nil {
		if err := check(cmd); err != nil {
			return nil, fmt.Errorf("%w: %w", ErrRefused, err)
		}
	}
	if n.cfg.BeforeAppend != nil {
		if n.raft.State() != hraft.Leader {
			return nil, fmt.Errorf("%w: %w", errNotExecuted, hraft.ErrNotLeader)
		}
		if err := n.cfg.BeforeAppend(ctx); err != nil { // not wrapped: its outcome is that of another command
			return nil, fmt.Errorf("%w: %v", errNotExecuted, err)
		}
	}
	p := &proposal{cmd: cmd, until: time.Now().Add(n.cfg.LeaderWait), done: make(chan outcome, 1)}
	n.inflight.add()
	select {
	case n.proposals <- p:
		return p.done, nil
	case <-ctx.Done():
	case <-n.ctx.Done():
	}
	n.inflight.done()
	return nil, fmt.Errorf("%w: too many writes are queued", errNotExecuted)
}

// runBatches gives raft the commands that came while the batch before was being committed. A batch costs every member
// the same syncs, messages and transactions, whatever its size. Raft by itself would start one whenever its own disk is
// free, with the few commands that came meanwhile. A lone command does not wait.
func (n *Node) runBatches() {
	var batch []*proposal
	for {
		if len(batch) == 0 {
			select {
			case <-n.ctx.Done():
				return
			case p := <-n.proposals:
				batch = topUp([]*proposal{p}, n.proposals)
			}
		}
		n.proposing.lock()
		for _, p := range batch {
			p.future = n.raft.Apply(p.cmd, max(time.Until(p.until), time.Nanosecond)) // 0 would be for ever
		}
		n.proposing.unlock()
		answered := make(chan struct{})
		go n.answerBatch(batch, answered) // not spawned: raft leaves some futures unanswered when it shuts down
		if batch = gather(n.ctx, n.proposals, len(batch), answered); n.ctx.Err() != nil {
			return
		}
	}
}

func (n *Node) answerBatch(batch []*proposal, answered chan<- struct{}) {
	defer close(answered)
	for _, p := range batch {
		a, err := answerOf(p.future)
		p.done <- outcome{a, err}
		n.inflight.done()
	}
}

// gather returns the commands that follow a batch of the given size, which may be none.
func gather(ctx context.Context, waiting <-chan *proposal, before int, answered <-chan struct{}) (batch []*proposal) {
	enough := time.NewTimer(batchHold)
	defer enough.Stop()
	for expected := fairBatch; len(batch) < expected; {
		select {
		case p := <-waiting:
			batch = append(batch, p)
		case <-answered:
			if answered, expected = nil, min(before+len(batch), fairBatch); before < returnFrom {
				expected = 0
			}
			enough.Reset(returnTime)
		case <-enough.C:
			expected = 0
		case <-ctx.Done():
			expected = 0
		}
	}
	return topUp(batch, waiting)
}

// topUp adds the commands that wait, as many as a batch takes.
func topUp(batch []*proposal, waiting <-chan *proposal) []*proposal {
	for len(batch) < maxBatch && len(waiting) > 0 {
		batch = append(batch, <-waiting)
	}
	return batch
}

// answerOf waits until a command is applied or has failed.
func answerOf(f hraft.ApplyFuture) (answer, error) {
	if err := f.Error(); err != nil {
		return answer{}, classify(err)
	}
	if err, stopped := f.Response().(error); stopped {
		return answer{}, fmt.Errorf("%w: the change was written to the Raft log, but %w. Check whether it took "+
			"effect before you try again", ErrUnknownOutcome, err)
	}
	result, _ := f.Response().([]byte)
	return answer{index: f.Index(), result: result}, nil
}
