package raft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/retry"
)

// TransferLeader transfers leadership to the voter with this ID. If id is empty, that is the most advanced one that
// accepts. It returns once another member leads, which is that voter unless an election intervened. It works on any
// member; a transfer to the current leader changes nothing. It returns the errors of Propose, and ErrRefused if there
// is no other voter or the target does not answer in time.
func (n *Node) TransferLeader(ctx context.Context, id string) error {
	if len(id) > 1024 {
		return fmt.Errorf("handing over leadership: an id of %d bytes: %w", len(id), ErrRefused)
	}
	former, _ := n.Leader()
	if former != "" && former == id {
		return nil
	}
	a, err := n.ask(ctx, request{kindTransfer, []byte(id)})
	if err != nil {
		return fmt.Errorf("handing over leadership: %w", err)
	}
	wait, cancel := context.WithTimeout(ctx, n.cfg.LeaderWait)
	defer cancel()
	if !n.awaitSuccessor(wait, cmp.Or(string(a.result), former)) {
		return fmt.Errorf("handing over leadership: %w", n.noLeader(ctx, nil))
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

// transferNow is TransferLeader on the leader. Its answer names the member that has stepped down.
func (n *Node) transferNow(id string) (answer, error) {
	if n.raft.State() != hraft.Leader {
		return answer{}, fmt.Errorf("%w: %w", errNotExecuted, hraft.ErrNotLeader)
	}
	if id == n.cfg.ID {
		return answer{}, nil
	}
	heirs := n.otherVoters()
	if len(heirs) == 0 {
		return answer{}, fmt.Errorf("%w: no other member has a vote", ErrRefused)
	}
	if id == "" {
		n.rank(heirs)
	} else if heirs = slices.DeleteFunc(heirs, func(m Member) bool { return m.ID != id }); len(heirs) == 0 {
		return answer{}, fmt.Errorf("%w: %q is not a member with a vote", ErrRefused, id)
	}
	switch err := n.transferToFirst(heirs); {
	case err == nil:
		// Raft reports success when this member steps down, which may be before it is asked for its vote. Close waits
		// for requests like this one.
		ctx, cancel := context.WithTimeout(n.ctx, n.leeway.current())
		defer cancel()
		n.awaitSuccessor(ctx, n.cfg.ID)
		return answer{result: []byte(n.cfg.ID)}, nil
	case errors.Is(err, hraft.ErrNotLeader), errors.Is(err, hraft.ErrEnqueueTimeout),
		errors.Is(err, hraft.ErrLeadershipTransferInProgress): // it ends within an election timeout
		return answer{}, fmt.Errorf("%w: %w", errNotExecuted, err)
	default: // the next leader cannot be reached; nothing has changed
		return answer{}, fmt.Errorf("%w: %w", ErrRefused, err)
	}
}

func (n *Node) otherVoters() []Member {
	return slices.DeleteFunc(n.Members(), func(m Member) bool { return !m.Voter || m.ID == n.cfg.ID })
}

// rank puts the voter with the longest log first, and those that do not answer last. Raft's own choice may be a member
// that has been down since the last write.
func (n *Node) rank(voters []Member) {
	ctx, cancel := context.WithTimeout(n.ctx, n.leeway.current()/2)
	defer cancel()
	enough := func() { time.AfterFunc(n.leeway.least/10, cancel) } // a silent member must not cost the whole wait
	reach := map[string]uint64{}
	for _, st := range n.statuses(ctx, voters, enough) {
		reach[st.ID] = st.Last + 1
	}
	slices.SortStableFunc(voters, func(a, b Member) int { return cmp.Compare(reach[b.ID], reach[a.ID]) })
}

// transferToFirst tries one heir after the other for about a heartbeat timeout. If none takes over, it returns the
// first failure.
func (n *Node) transferToFirst(heirs []Member) error {
	ctx, cancel := context.WithTimeout(n.ctx, n.leeway.current())
	defer cancel()
	try := func(m Member) error {
		return n.await(n.raft.LeadershipTransferToServer(hraft.ServerID(m.ID), hraft.ServerAddress(m.Address)))
	}
	first := try(heirs[0])
	if first == nil || errors.Is(first, hraft.ErrLeadershipTransferInProgress) {
		return first
	}
	for heirs = heirs[1:]; len(heirs) > 0 && retry.Sleep(ctx, time.Millisecond); {
		switch err := try(heirs[0]); {
		case err == nil, errors.Is(err, hraft.ErrNotLeader):
			return err
		case !errors.Is(err, hraft.ErrLeadershipTransferInProgress): // raft ends one only after it has answered
			heirs = heirs[1:]
		}
	}
	return first
}
