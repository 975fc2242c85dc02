package raft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
)

// TransferLeader transfers leadership to the voter with this ID. If id is empty, that is the most advanced one that
// accepts. It returns once another member leads, which is that voter unless an election intervened. It works on any
// member; a transfer to the current leader changes nothing. It returns the errors of Propose, and ErrRefused if there
// is no other voter or the target does not answer in time.
func (n *Node) TransferLeader(ctx context.Context, id string) error {
	if len(id) > 1024 {
		return fmt.Errorf("cannot transfer leadership, because the member name is too long (%d bytes): %w",
			len(id), ErrRefused)
	}
	former, _ := n.Leader()
	a, err := n.ask(ctx, request{kindTransfer, []byte(id)})
	if err != nil {
		return fmt.Errorf("transferring leadership: %w", err)
	}
	if now, _ := n.Leader(); id != "" && now == id && len(a.result) == 0 { // it was leading already
		return nil
	}
	wait, cancel := context.WithTimeout(ctx, n.cfg.LeaderWait)
	defer cancel()
	if !n.awaitSuccessor(wait, cmp.Or(string(a.result), former)) {
		return fmt.Errorf("transferring leadership: %w", n.noLeader(ctx, nil))
	}
	return nil
}

// awaitSuccessor reports whether this member hears of another leader than the former one before ctx ends.
func (n *Node) awaitSuccessor(ctx context.Context, former string) bool {
	for {
		seen := n.lead.elected.Changed()
		if now, _ := n.Leader(); now != "" && now != former {
			return true
		}
		if !retry.SleepOrWake(ctx, retryPause, seen) { // raft does not report every change
			return false
		}
	}
}

// refusalStopping is the answer of a member that is asked to lead while it closes.
const refusalStopping = "this member is stopping"

// transferNow is TransferLeader on the leader. Its answer names the member that has stepped down.
//
// It does not use the library's transfer. That needs the main goroutine, which may be waiting for the disk, and after
// two attempts at a dead member it can refuse all writes until the process restarts (hashicorp/raft#696).
func (n *Node) transferNow(id string) (answer, error) {
	term := n.raft.CurrentTerm()
	if !n.leadsIn(term) {
		return answer{}, fmt.Errorf("%w: %w", errNotExecuted, hraft.ErrNotLeader)
	}
	if id == n.cfg.ID {
		return answer{}, nil
	}
	voters := n.otherVoters()
	if len(voters) == 0 {
		return answer{}, fmt.Errorf("%w: there is no other voting member", ErrRefused)
	}
	if voters = slices.DeleteFunc(voters, func(m Member) bool { return id != "" && m.ID != id }); len(voters) == 0 {
		return answer{}, fmt.Errorf("%w: %q is not a voting member", ErrRefused, id)
	}
	err := fmt.Errorf("%w: %s is unreachable, or its disk is not responding",
		ErrRefused, cmp.Or(id, "every other voter"))
	for _, h := range n.rank(voters) {
		if err = n.transferTo(h.Member, term); !errors.Is(err, ErrRefused) {
			break
		}
	}
	if err != nil {
		return answer{}, err
	}
	// The election may still need this member's vote. Close waits for requests like this one.
	ctx, cancel := context.WithTimeout(n.ctx, n.leeway.current())
	defer cancel()
	n.awaitSuccessor(ctx, n.cfg.ID)
	return answer{result: []byte(n.cfg.ID)}, nil
}

func (n *Node) otherVoters() []Member {
	return slices.DeleteFunc(n.Members(), func(m Member) bool { return !m.Voter || m.ID == n.cfg.ID })
}

// heir is a voter that could take over leadership.
type heir struct {
	Member
	status status
}

// rank returns the voters that answer and are not stalled, the one with the longest log first.
func (n *Node) rank(voters []Member) []heir {
	ctx, cancel := context.WithTimeout(n.ctx, max(healthWait, n.leeway.current()))
	defer cancel()
	var able atomic.Int64
	enough := func(st status) { // once half of them have answered, a silent member must not cost the whole wait
		if st.Stalled == "" && 2*able.Add(1) >= int64(len(voters)) && n.Stalled() == nil {
			time.AfterFunc(n.leeway.least/10, cancel)
		}
	}
	var heirs []heir
	for i, st := range n.statuses(ctx, voters, enough) {
		if st.ID != "" && st.Stalled == "" {
			heirs = append(heirs, heir{voters[i], st})
		}
	}
	slices.SortStableFunc(heirs, func(a, b heir) int {
		return cmp.Or(cmp.Compare(b.status.LastTerm, a.status.LastTerm), cmp.Compare(b.status.Last, a.status.Last))
	})
	return heirs
}

// transferTo hands over without leaving any write with an unknown outcome. After ErrRefused nothing has changed.
func (n *Node) transferTo(to Member, term uint64) error {
	ctx, cancel := context.WithTimeout(n.ctx, n.cfg.RPCTimeout)
	defer cancel()
	if leading, _ := n.lead.get(); leading != nil {
		defer context.AfterFunc(leading, cancel)()
	}
	catchUp := func() error {
		ok := n.transport.followers.await(ctx, hraft.ServerID(to.ID), position{n.raft.LastIndex(), term})
		if !n.leadsIn(term) {
			return fmt.Errorf("%w: %w", errNotExecuted, hraft.ErrNotLeader)
		} else if !ok || ctx.Err() != nil {
			return fmt.Errorf("%w: %s did not catch up within %v", ErrRefused, to.ID, n.cfg.RPCTimeout)
		}
		return nil
	}
	// 1. Hold back new entries, but not for an heir that is far behind. Their senders retry at the next leader.
	if err := catchUp(); err != nil {
		return err
	}
	for _, l := range []waitLock{n.changing, n.proposing} {
		if !l.lockUnless(ctx.Done()) {
			return fmt.Errorf("%w: earlier writes have not finished", ErrRefused)
		}
		defer l.unlock()
	}
	// 2. Wait until the accepted ones are answered, and the heir has them all.
	if awaitFuture(ctx, n.raft.Barrier(n.cfg.RPCTimeout)) != nil {
		cancel()
	}
	if err := catchUp(); err != nil {
		return err
	}
	// 3. Let it campaign. Writes are held until the library has stepped down, or it would still accept them.
	if err := n.startElection(to, term); err != nil {
		return err
	}
	n.awaitLeadershipChange(func() bool { return !n.transport.mayLead(term) })
	return nil
}

// startElection tells a voter to campaign now, and waits until that has ended this member's term.
func (n *Node) startElection(to Member, term uint64) error {
	n.transport.CloseStreams() // a pooled connection may be from before the voter's restart
	err := n.transport.TimeoutNow(hraft.ServerID(to.ID), hraft.ServerAddress(to.Address),
		&hraft.TimeoutNowRequest{RPCHeader: n.header()}, new(hraft.TimeoutNowResponse))
	switch {
	case err != nil && err.Error() == refusalStopping: // the library passes on only the text of a remote error
		return fmt.Errorf("%w: %s is stopping", ErrRefused, to.ID)
	case errors.Is(err, errDialing):
		return fmt.Errorf("%w: %w", ErrRefused, err)
	case err != nil:
		return fmt.Errorf("%w: %s did not confirm the request to take over as leader (%w). To see which member "+
			"leads now, run: `countersign cluster status`", ErrUnknownOutcome, to.ID, err)
	case !n.awaitLeadershipChange(func() bool { return !n.leadsIn(term) }):
		return fmt.Errorf("%w: %s was asked to take over as leader, but has not started an election yet. To see "+
			"which member leads now, run: `countersign cluster status`",
			ErrUnknownOutcome, to.ID)
	}
	return nil
}

// awaitLeadershipChange reports whether a change of leadership makes done true within the timeout of an RPC.
func (n *Node) awaitLeadershipChange(done func() bool) bool {
	ctx, cancel := context.WithTimeout(n.ctx, n.cfg.RPCTimeout)
	defer cancel()
	for {
		_, changed := n.lead.get()
		if done() {
			return true
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return done()
		}
	}
}
