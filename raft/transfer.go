package raft

import (
	"context"
	"errors"
	"fmt"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/retry"
)

// TransferLeader transfers leadership to the voter with this ID, or to the most advanced voter if id is empty. It
// returns once another member leads, which is that voter unless an election intervened. It works on any member; a
// transfer to the current leader changes nothing. It returns the errors of Propose, and ErrRefused if there is no other
// voter or the target does not answer in time.
func (n *Node) TransferLeader(ctx context.Context, id string) error {
	if len(id) > 1024 {
		return fmt.Errorf("handing over leadership: an id of %d bytes: %w", len(id), ErrRefused)
	}
	former, _ := n.Leader()
	if former != "" && former == id {
		return nil
	}
	if _, err := n.ask(ctx, request{kindTransfer, []byte(id)}); err != nil {
		return fmt.Errorf("handing over leadership: %w", err)
	}
	wait, cancel := context.WithTimeout(ctx, n.cfg.LeaderWait)
	defer cancel()
	if !n.awaitSuccessor(wait, former) {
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

// transferNow is TransferLeader on the leader.
func (n *Node) transferNow(id string) (answer, error) {
	if n.raft.State() != hraft.Leader {
		return answer{}, fmt.Errorf("%w: %w", errNotExecuted, hraft.ErrNotLeader)
	}
	if id == n.cfg.ID {
		return answer{}, nil
	}
	voters, address, known := 0, "", false
	for _, m := range n.Members() {
		if m.Voter && m.ID != n.cfg.ID {
			voters++
			if m.ID == id {
				address, known = m.Address, true
			}
		}
	}
	switch {
	case voters == 0:
		return answer{}, fmt.Errorf("%w: no other member has a vote", ErrRefused)
	case id != "" && !known:
		return answer{}, fmt.Errorf("%w: %q is not a member with a vote", ErrRefused, id)
	}
	var f hraft.Future
	if id == "" {
		f = n.raft.LeadershipTransfer()
	} else {
		f = n.raft.LeadershipTransferToServer(hraft.ServerID(id), hraft.ServerAddress(address))
	}
	err := n.await(f)
	switch {
	case err == nil:
		return answer{}, nil
	case errors.Is(err, hraft.ErrNotLeader), errors.Is(err, hraft.ErrEnqueueTimeout),
		errors.Is(err, hraft.ErrLeadershipTransferInProgress): // it ends within an election timeout
		return answer{}, fmt.Errorf("%w: %w", errNotExecuted, err)
	default: // the next leader cannot be reached; nothing has changed
		return answer{}, fmt.Errorf("%w: %w", ErrRefused, err)
	}
}
