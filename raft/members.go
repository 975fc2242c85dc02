package raft

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	hraft "github.com/hashicorp/raft"
)

// Member is one member of the cluster.
type Member struct {
	ID, Address string
	// Voter is false until a new member has caught up.
	Voter  bool
	Leader bool
}

// Members is the cluster's membership as far as this member knows, in the order of joining. A change appears
// here a moment before a quorum has agreed to it.
func (n *Node) Members() []Member {
	f := n.raft.GetConfiguration()
	if f.Error() != nil {
		return nil
	}
	leader, _ := n.Leader()
	servers := f.Configuration().Servers
	out := make([]Member, 0, len(servers))
	for _, s := range servers {
		out = append(out, Member{
			ID: string(s.ID), Address: string(s.Address),
			Voter: s.Suffrage == hraft.Voter, Leader: string(s.ID) == leader,
		})
	}
	return out
}

// AddMember adds a member, or changes the address of one. A new member has no vote at first: the leader
// gives it one when it answers and has caught up, so adding a member that is not up yet, or never comes up,
// costs the cluster nothing. It can be called on any member; errors are those of Propose and ErrRefused.
func (n *Node) AddMember(ctx context.Context, id, address string) error {
	if id == "" || address == "" || bytes.IndexByte([]byte(id), 0) >= 0 || len(id)+len(address) > 1024 {
		return fmt.Errorf("cannot add member %q at %q, because the name or address is invalid (both are required, at "+
			"most 1 KiB in total): %w",
			id, address, ErrRefused)
	}
	if _, err := n.ask(ctx, request{kindAdd, []byte(id + "\x00" + address)}); err != nil {
		return fmt.Errorf("adding member %s: %w", id, err)
	}
	return nil
}

// RemoveMember removes a member, be it up or not. Removing one that is not there is no error; removing the
// last voter is refused. It can be called on any member; errors are those of Propose and ErrRefused.
//
// The removed member is not stopped: it hears no more of the cluster, and its staleness grows.
func (n *Node) RemoveMember(ctx context.Context, id string) error {
	if id == "" || len(id) > 1024 {
		return fmt.Errorf("cannot remove member %q, because the name is empty or longer than 1 KiB: %w", id, ErrRefused)
	}
	if _, err := n.ask(ctx, request{kindRemove, []byte(id)}); err != nil {
		return fmt.Errorf("removing member %s: %w", id, err)
	}
	return nil
}

// addNow is AddMember on the leader.
func (n *Node) addNow(payload []byte) (answer, error) {
	id, address, ok := bytes.Cut(payload, []byte{0})
	if !ok || len(id) == 0 || len(address) == 0 {
		return answer{}, fmt.Errorf("%w: malformed request", ErrRefused)
	}
	n.changing.lock()
	defer n.changing.unlock()
	for _, m := range n.Members() {
		if m.ID == string(id) && m.Address == string(address) {
			return answer{}, nil // asked again after an unknown outcome
		}
	}
	// For a voter this changes the address and leaves the vote.
	f := n.raft.AddNonvoter(hraft.ServerID(id), hraft.ServerAddress(address), 0, n.cfg.LeaderWait)
	return answer{}, classifyChange(n.await(f))
}

// giveVote promotes a member if it is still in the cluster. Without that check, a member that was removed during a
// status request would be added again.
func (n *Node) giveVote(m Member) error {
	n.changing.lock()
	defer n.changing.unlock()
	if !slices.Contains(n.Members(), m) {
		return nil
	}
	f := n.raft.AddVoter(hraft.ServerID(m.ID), hraft.ServerAddress(m.Address), 0, n.cfg.RPCTimeout)
	if err := n.await(f); err != nil {
		return fmt.Errorf("promoting member %s to voter: %w", m.ID, err)
	}
	n.log.Info("member has caught up and is now a voter", "member", m.ID, "address", m.Address)
	return nil
}

// removeNow is RemoveMember on the leader. A leader leaves its own removal to its successor. If it lost leadership
// before that entry was committed, the library would not let it campaign, and its longer log could keep the others from
// being elected.
func (n *Node) removeNow(payload []byte) (answer, error) {
	if string(payload) == n.cfg.ID {
		if _, err := n.transferNow(""); errors.Is(err, ErrRefused) {
			return answer{}, err
		}
		return answer{}, fmt.Errorf("%w: the leader must transfer leadership before it can be removed", errNotExecuted)
	}
	n.changing.lock()
	defer n.changing.unlock()
	return answer{}, classifyChange(n.await(n.raft.RemoveServer(hraft.ServerID(payload), 0, n.cfg.LeaderWait)))
}

// soleVoter returns the configuration of a cluster of one.
func soleVoter(id, address string) hraft.Configuration {
	return hraft.Configuration{Servers: []hraft.Server{{
		Suffrage: hraft.Voter, ID: hraft.ServerID(id), Address: hraft.ServerAddress(address),
	}}}
}

// votesAlone reports whether this member is the only voter among the members.
func (n *Node) votesAlone(members []Member) bool {
	if n.Agreement().Rebuilding || n.joining(n.raft.LastIndex()) { // it replays old configurations
		return false
	}
	contradicts := func(m Member) bool { return (m.ID == n.cfg.ID) != m.Voter }
	return len(members) > 0 && !slices.ContainsFunc(members, contradicts)
}
