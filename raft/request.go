package raft

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
)

// errNotExecuted: nothing was done, and another attempt, perhaps at another leader, is safe.
var errNotExecuted = errors.New("not executed")

// retryPause is the wait between attempts when there seems to be a leader, but it did not take the request.
const retryPause = 20 * time.Millisecond

// request is an operation that a member asks of another, usually the leader.
type request struct {
	kind    frameKind
	payload []byte
}

// gauge counts the operations that Close waits for.
type gauge struct {
	mu   sync.Mutex
	n    int
	idle chan struct{} // closed while n is 0
}

func (g *gauge) init() {
	g.idle = make(chan struct{})
	close(g.idle)
}

func (g *gauge) add() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.n == 0 {
		g.idle = make(chan struct{})
	}
	g.n++
}

func (g *gauge) done() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.n--; g.n == 0 {
		close(g.idle)
	}
}

// drain waits until nothing is left, or for as long as limit.
func (g *gauge) drain(limit time.Duration) {
	g.mu.Lock()
	idle := g.idle
	g.mu.Unlock()
	select {
	case <-idle:
	case <-time.After(limit):
	}
}

// Propose puts a command into the log and returns what the state machine answered. It can be called on any
// member: another than the leader forwards. When it returns nil, the command is applied on this member too,
// so a read here sees the write.
//
// The command is carried out at most once. Errors wrap ErrNoLeader (nothing was done; it waited for a leader
// until ctx ended or for Config.LeaderWait), ErrUnknownOutcome (sent, answer lost), ErrRefused (Config.Check on
// the leader did not let it pass), ErrTooLarge or ErrClosed.
// ErrNoLeader and ErrUnknownOutcome also wrap ctx's error where that was the reason.
func (n *Node) Propose(ctx context.Context, cmd []byte) (_ []byte, err error) {
	if n.cfg.Proposed != nil {
		defer func(start time.Time) { n.cfg.Proposed(time.Since(start), err) }(time.Now())
	}
	if len(cmd) > MaxCommand {
		return nil, fmt.Errorf("cannot replicate a change of %d bytes (the limit is %d): %w",
			len(cmd), MaxCommand, ErrTooLarge)
	}
	a, err := n.ask(ctx, request{kind: kindPropose, payload: cmd})
	if err != nil {
		return nil, fmt.Errorf("replicating the change: %w", err)
	}
	if !n.fsm.wait(ctx, n.ctx.Done(), a.index) {
		return nil, fmt.Errorf("the change was committed as Raft entry %d, but this member has not applied it yet: %w",
			a.index, n.unknown(ctx))
	}
	return a.result, nil
}

// WaitApplied returns once the entry at index is applied on this member; index is that of an Entry.
func (n *Node) WaitApplied(ctx context.Context, index uint64) error {
	if n.fsm.wait(ctx, n.ctx.Done(), index) {
		return nil
	}
	if n.ctx.Err() != nil {
		return fmt.Errorf("waiting for entry %d: %w", index, ErrClosed)
	}
	return fmt.Errorf("waiting for entry %d: %w", index, ctx.Err())
}

// AppliedIndex is the index of the last entry that the state machine has applied.
func (n *Node) AppliedIndex() uint64 { return n.fsm.appliedIndex() }

// unknown returns ErrUnknownOutcome with the reason why the wait ended.
func (n *Node) unknown(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return fmt.Errorf("%w: %w", ErrUnknownOutcome, err)
	}
	return fmt.Errorf("%w: %w", ErrUnknownOutcome, ErrClosed)
}

// ask has the leader carry out a request, wherever that is, and tries again where that is safe.
func (n *Node) ask(ctx context.Context, req request) (answer, error) {
	if a := n.Agreement(); a.Diverged != "" {
		return answer{}, fmt.Errorf("%w: %w", ErrClosed, a.Err())
	}
	wait, cancel := context.WithTimeout(ctx, n.cfg.LeaderWait)
	defer cancel()
	var last error
	for {
		if n.closing.Load() {
			return answer{}, ErrClosed
		}
		if n.removal.happened() { // waiting for a leader would only delay the caller's move to another member
			return answer{}, fmt.Errorf("%w takes requests from here, because %w. Use another member",
				ErrNoLeader, errRemoved)
		}
		seen := n.lead.elected.Changed() // before looking, so that no change is missed
		id, _ := n.Leader()
		a, err := n.askOnce(ctx, wait, req)
		// A read changes nothing, so it is also repeated if its answer was lost, as when the leader hangs.
		lostRead := req.kind == kindReadIndex && errors.Is(err, ErrUnknownOutcome)
		if !errors.Is(err, errNotExecuted) && !lostRead {
			return a, err
		}
		if id != "" && (last == nil || wait.Err() == nil) { // an attempt that the deadline cut short explains nothing
			last = err
		}
		pause := retryPause
		if id == "" {
			pause *= 5 // poll even without a leader: raft does not report every change
		}
		if !retry.SleepOrWake(wait, pause, seen) {
			return answer{}, n.noLeader(ctx, last)
		}
	}
}

// askOnce gives a request to the leader that this member knows. Connecting ends with wait, the request with ctx.
func (n *Node) askOnce(ctx, wait context.Context, req request) (answer, error) {
	switch id, address := n.Leader(); id {
	case "":
		return answer{}, errNotExecuted
	case n.cfg.ID:
		return n.carryOut(ctx, req)
	default:
		answered := n.confidence.asking(req.kind)
		a, err := n.out.ask(ctx, wait, peerAddress{id, address}, req)
		answered(err)
		return a, err
	}
}

func (n *Node) noLeader(ctx context.Context, last error) error {
	err := fmt.Errorf("%w was elected in time. A quorum of members must be up and connected", ErrNoLeader)
	if last != nil {
		err = fmt.Errorf("%w (last attempt: %v)", err, last)
	}
	if ctx.Err() != nil {
		err = fmt.Errorf("%w: %w", err, ctx.Err())
	}
	return err
}

// carryOut gives a request to this member's raft. When ctx ends first the request goes on by itself.
func (n *Node) carryOut(ctx context.Context, req request) (answer, error) {
	if ctx.Err() != nil {
		return answer{}, fmt.Errorf("%w: %w", errNotExecuted, ctx.Err())
	}
	done, err := n.begin(ctx, req)
	if err != nil {
		return answer{}, err
	}
	select {
	case o := <-done:
		return o.a, o.err
	case <-ctx.Done():
	case <-n.ctx.Done():
	}
	return answer{}, n.unknown(ctx)
}

// begin starts a request, and returns the channel on which it ends.
func (n *Node) begin(ctx context.Context, req request) (<-chan outcome, error) {
	if req.kind == kindPropose {
		return n.enqueue(ctx, req.payload)
	}
	done := make(chan outcome, 1)
	n.inflight.add()
	go func() { // ends with raft's answer
		defer n.inflight.done()
		a, err := n.execute(req)
		done <- outcome{a, err}
	}()
	return done, nil
}

func (n *Node) execute(req request) (answer, error) {
	switch req.kind {
	case kindBarrier:
		if !n.proposing.lockUnless(n.ctx.Done()) { // as a command does, because followers test writes with a barrier
			return answer{}, fmt.Errorf("%w: %w", errNotExecuted, ErrClosed)
		}
		barrier := n.raft.Barrier(n.cfg.LeaderWait)
		n.proposing.unlock()
		if err := barrier.Error(); err != nil {
			return answer{}, classify(err)
		}
		return answer{index: n.fsm.appliedIndex()}, nil
	case kindReadIndex:
		return n.readIndex()
	case kindTransfer:
		return n.transferNow(string(req.payload))
	case kindAdd:
		return n.addNow(req.payload)
	case kindRemove:
		return n.removeNow(req.payload)
	default:
		return answer{}, fmt.Errorf("%w: unknown request type %d", ErrRefused, req.kind)
	}
}

// classify says what an error of raft's means for the request.
func classify(err error) error {
	switch {
	case errors.Is(err, hraft.ErrNotLeader),
		errors.Is(err, hraft.ErrLeadershipTransferInProgress),
		errors.Is(err, hraft.ErrEnqueueTimeout):
		return fmt.Errorf("%w: %w", errNotExecuted, err)
	default: // leadership lost on the way, disk full, shut down: the entry may be in some member's log
		return fmt.Errorf("%w: %w", ErrUnknownOutcome, err)
	}
}

// classifyChange is classify for changes of the membership, which raft may also refuse.
func classifyChange(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, hraft.ErrNotLeader), errors.Is(err, hraft.ErrLeadershipTransferInProgress),
		errors.Is(err, hraft.ErrEnqueueTimeout), errors.Is(err, hraft.ErrLeadershipLost), errors.Is(err,
			hraft.ErrRaftShutdown), errors.Is(err, ErrClosed):
		return classify(err)
	default:
		return fmt.Errorf("%w: %w", ErrRefused, err)
	}
}
