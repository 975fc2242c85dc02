package raft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"
)

// healthWait bounds how long Health waits for one member.
const healthWait = 2 * time.Second

// MemberHealth is how a member does, as seen from the member that was asked.
type MemberHealth struct {
	Member
	// Reachable tells whether it answered just now. Problem says why it cannot help to commit a write: it did not
	// answer, its storage hangs, or it does not hear from the leader or catch up with it.
	Reachable bool
	Problem   string
	// Impaired is the error of its Config.Impaired, if that has lasted.
	Impaired string
	// LastContact is the time since it heard from the leader: 0 on the leader, Never if it has not since it started.
	LastContact time.Duration
	// Applied is the last entry in its state machine. Last is the end of its log and Commit its commit index; both also
	// count raft's own entries.
	Applied, Last, Commit uint64
	// Info is its Config.Info.
	Info []byte
	// TimedOut says that nothing at the member's address has answered, not even with a refusal.
	TimedOut bool
}

// Health asks all members concurrently and waits at most 2 s for each, or twice that for one that ran in two processes.
// It works on any member and needs no leader. The result is in the order of Members and includes those that did not
// answer. It fails only if ctx ends or the node is closed.
func (n *Node) Health(ctx context.Context) ([]MemberHealth, error) {
	return n.HealthUntil(ctx, func([]MemberHealth) bool { return false })
}

// HealthUntil is Health, but stops waiting once enough accepts the answers so far. The members that have not answered
// are not Reachable, and have no Problem while they are awaited.
func (n *Node) HealthUntil(ctx context.Context, enough func([]MemberHealth) bool) ([]MemberHealth, error) {
	if n.closing.Load() {
		return nil, fmt.Errorf("getting the members' status: %w", ErrClosed)
	}
	members := n.Members()
	out, statuses := make([]MemberHealth, len(members)), make([]status, len(members))
	for i, m := range members {
		out[i] = MemberHealth{Member: m, LastContact: Never}
	}
	asking, stop := context.WithCancel(ctx)
	defer stop()
	var mu sync.Mutex // guards out and statuses while members are asked
	ask := func(i int) {
		h, st := n.healthOf(asking, members[i])
		if !h.Reachable && asking.Err() != nil {
			h.Problem = "the member was slower to answer than the others, so its status is unknown"
		}
		mu.Lock()
		defer mu.Unlock()
		out[i], statuses[i] = h, st
		if enough(out) {
			stop()
		}
	}
	var wg sync.WaitGroup
	for i := range members {
		wg.Go(func() { ask(i) })
	}
	wg.Wait()
	// A copy of a member has announced its own address before it stopped. The answers say which process was kept.
	first := slices.Clone(out)
	for _, x := range n.duplicates.recent() {
		if i := slices.IndexFunc(first, func(h MemberHealth) bool { return h.ID == x.ID && !h.Reachable }); i >= 0 {
			n.addresses.found(x.ID, x.Kept)
			wg.Go(func() { ask(i) })
		}
	}
	wg.Wait()
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("getting the members' status: %w", err)
	}
	markLeader(out, statuses, n.cfg.ID)
	return out, nil
}

func (n *Node) healthOf(ctx context.Context, m Member) (MemberHealth, status) {
	h := MemberHealth{Member: m, LastContact: Never}
	st := status{}
	if m.ID == n.cfg.ID {
		st = n.status()
	} else {
		ctx, cancel := context.WithTimeout(ctx, healthWait)
		defer cancel()
		var err error
		if st, err = n.askStatusAnywhere(ctx, m); err != nil {
			h.Problem = err.Error()
			// A silent connection has a deadline of its own, which may be the first to pass.
			if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, os.ErrDeadlineExceeded) {
				h.TimedOut = true
				h.Problem = fmt.Sprintf("no answer within %v: %v", healthWait, err)
			}
			return h, status{}
		}
		if at := n.addresses.lookup(m.ID, m.Address); at != m.Address {
			h.Address = at
		}
	}
	h.Reachable, h.LastContact, h.Info = true, st.Contact, st.Info
	h.Applied, h.Last, h.Commit = st.Applied, st.Last, st.Commit
	h.Problem, h.Impaired = st.Stalled, st.Impaired
	if h.Problem == "" && st.Behind {
		h.Problem = "the member has not caught up with the leader"
	}
	return h, st
}

// askStatusAnywhere tries each known address of a member, and returns the first error if it answers at none.
func (n *Node) askStatusAnywhere(ctx context.Context, m Member) (_ status, first error) {
	for tried := map[string]bool{}; ; {
		tried[n.addresses.lookup(m.ID, m.Address)] = true
		st, err := n.askStatus(ctx, m)
		if err == nil {
			return st, nil
		}
		if first = cmp.Or(first, err); ctx.Err() != nil || tried[n.addresses.lookup(m.ID, m.Address)] {
			return status{}, first
		}
	}
}

// markLeader finds a leader whose messages do not reach the asking member, and marks the voters that the leader does
// not reach. They answer, but cannot help to commit.
func markLeader(all []MemberHealth, statuses []status, self string) {
	leader := slices.IndexFunc(all, func(h MemberHealth) bool { return h.Leader })
	unheard := leader < 0
	for i, st := range statuses {
		if unheard && st.leads() && (leader < 0 || st.LastTerm > statuses[leader].LastTerm) {
			leader = i
		}
	}
	if leader < 0 {
		return
	}
	all[leader].Leader = true
	for i, h := range all {
		silence := behindAfter
		if unheard && h.ID == self {
			silence = healthWait
		}
		if i != leader && all[leader].Reachable && h.Voter && h.Problem == "" && h.LastContact > silence {
			all[i].Problem = "the member has not heard from the leader, " + all[leader].ID + ". Check that the " +
				"leader can connect to it"
		}
	}
}

// ReadBarrier returns once this member has applied every write that was acknowledged anywhere before the call, so a
// following read is linearizable. Unlike Barrier it adds no log entry: the leader has a quorum confirm its leadership.
// It returns the errors of Propose, except ErrUnknownOutcome.
func (n *Node) ReadBarrier(ctx context.Context) error {
	a, err := n.ask(ctx, request{kind: kindReadIndex})
	if err != nil {
		return fmt.Errorf("cannot confirm that this member's data is up to date: %w", err)
	}
	return n.WaitApplied(ctx, a.index)
}

// readIndex runs on the leader. It returns an index that covers every write acknowledged so far.
//
// hraft's VerifyLeader is not enough. It counts non-voters and answers to earlier requests, so a leader that was
// suspended for a minute would believe buffered answers. readIndex asks each voter again.
func (n *Node) readIndex() (answer, error) {
	term, _ := n.lead.terms()
	if !n.leadsIn(term) { // then an entry of this term is committed, and the commit index knows all earlier ones
		return answer{}, fmt.Errorf("%w: %w", errNotExecuted, hraft.ErrNotLeader)
	}
	commit := n.raft.CommitIndex()
	if !n.confirmTerm(n.ctx, term) {
		return answer{}, fmt.Errorf("%w: a quorum did not confirm that this member is the leader", errNotExecuted)
	}
	if !n.leadsIn(term) {
		return answer{}, fmt.Errorf("%w: %w", errNotExecuted, hraft.ErrNotLeader)
	}
	// Only commands come to the state machine, so that is what a member can wait for.
	index, err := n.logs.CommandUpTo(commit)
	if err != nil {
		return answer{}, fmt.Errorf("%w: %w", errNotExecuted, err)
	}
	if index == 0 { // all commands up to there are in a snapshot, and so in the state
		index = n.fsm.appliedIndex()
	}
	return answer{index: index}, nil
}

// confirmTerm reports whether a quorum of voters knows no term above the given one. A voter that elected a later leader
// has that leader's term, so success proves that none was elected before the call.
func (n *Node) confirmTerm(ctx context.Context, term uint64) bool {
	ctx, cancel := context.WithTimeout(ctx, min(n.cfg.RPCTimeout, healthWait))
	defer cancel()
	voters := 0
	replies := make(chan bool, maxBook)
	yes, asked := 0, 0
	for _, m := range n.Members() {
		switch {
		case !m.Voter:
		case m.ID == n.cfg.ID:
			voters, yes = voters+1, yes+1
		default:
			voters, asked = voters+1, asked+1
			n.spawn(func() {
				a, err := n.askMember(ctx, m, request{kind: kindTerm})
				select {
				case replies <- err == nil && a.index <= term:
				case <-ctx.Done():
				}
			})
		}
	}
	for yes < voters/2+1 && asked > 0 {
		select {
		case confirmed := <-replies:
			asked--
			if confirmed {
				yes++
			}
		case <-ctx.Done():
			return false
		}
	}
	return yes >= voters/2+1
}
