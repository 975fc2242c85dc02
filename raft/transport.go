package raft

import (
	"errors"
	"io"
	"log/slog"
	"slices"
	"strings"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
)

// maxPool is how many idle connections raft keeps to each member: for heartbeats, appends and commit notices.
const maxPool = 3

// transport extends raft's transport: it checks what comes in and goes out, and serves each accepted connection
// separately. It embeds *NetworkTransport because raft looks for optional methods. Without RequestPreVote, raft would
// turn pre-vote off and only warn.
type transport struct {
	*hraft.NetworkTransport
	n    *Node
	rpcs chan hraft.RPC // incoming requests, see inbound.go

	delivering waitLock                         // held while the library has a request of deliver's
	beats      chan *hraft.AppendEntriesRequest // a heartbeat that is answered, and waits for the library
	heartbeats heartbeats
	followers  followers
}

var (
	_ hraft.Transport   = (*transport)(nil)
	_ hraft.WithPreVote = (*transport)(nil)
	_ hraft.WithClose   = (*transport)(nil)
)

func newTransport(n *Node) *transport {
	return &transport{
		NetworkTransport: hraft.NewNetworkTransportWithConfig(&hraft.NetworkTransportConfig{
			Stream:  n.mux,
			MaxPool: maxPool,
			Timeout: n.cfg.RPCTimeout,
			Logger:  newHCLog(n.log, slog.LevelWarn, n.closing.Load),
			// This turns off the library's pipeline, which can block for ever after a refused append.
			MaxRPCsInFlight: 1,
		}),
		n:          n,
		heartbeats: heartbeats{leeway: n.leeway},
		rpcs:       make(chan hraft.RPC),
		delivering: newWaitLock(),
		beats:      make(chan *hraft.AppendEntriesRequest, 1),
		followers:  followers{byID: map[hraft.ServerID]*follower{}},
	}
}

// Consumer implements hraft.Transport.
func (t *transport) Consumer() <-chan hraft.RPC { return t.rpcs }

// target returns the key of a member's current address in raft's connection pool. It includes the ID, because raft
// passes only the address to its stream layer.
func (t *transport) target(id hraft.ServerID, configured hraft.ServerAddress) hraft.ServerAddress {
	return hraft.ServerAddress(string(id) + "\x00" + t.n.addresses.lookup(string(id), string(configured)))
}

// splitTarget undoes target.
func splitTarget(target hraft.ServerAddress) (id, address string) {
	id, address, ok := strings.Cut(string(target), "\x00")
	if !ok {
		return "", string(target)
	}
	return id, address
}

// AppendEntries implements hraft.Transport.
func (t *transport) AppendEntries(
	id hraft.ServerID, at hraft.ServerAddress, args *hraft.AppendEntriesRequest, resp *hraft.AppendEntriesResponse,
) (err error) {
	if isHeartbeat(args) {
		beat := *args // the exchange may outlast this call
		*resp, err = t.heartbeats.send(id, beat.Term, func(resp *hraft.AppendEntriesResponse) error {
			return t.sendAppend(id, at, &beat, resp)
		})
		if err != nil {
			t.n.mux.exchanges.unreachable(string(id))
		}
		return err
	}
	began := time.Now()
	if err = t.sendAppend(id, at, args, resp); err != nil {
		t.awaitReturn(id, args.Term, began)
	} else if resp.Success {
		t.acknowledged(id, at, args)
	}
	return err
}

// sendAppend sends an append if this member still leads in its term. The library's replication goroutines outlive a
// leadership, and would send the next leader's entries and commit index under the old term.
func (t *transport) sendAppend(
	id hraft.ServerID, at hraft.ServerAddress, args *hraft.AppendEntriesRequest, resp *hraft.AppendEntriesResponse,
) error {
	if !t.n.leadsIn(args.Term) {
		return hraft.ErrNotLeader
	}
	if err := t.NetworkTransport.AppendEntries(id, t.target(id, at), args, resp); err != nil {
		return err
	}
	if resp.Term > t.n.raft.CurrentTerm() {
		// The library ignores the term in the answer to a heartbeat. It adopts that of a heartbeat without a sender.
		header := hraft.RPCHeader{ProtocolVersion: hraft.ProtocolVersionMax}
		t.queueHeartbeat(&hraft.AppendEntriesRequest{RPCHeader: header, Term: resp.Term})
	}
	return nil
}

// mayLead reports whether the library leads in the term. It may not have learned yet of a later one.
func (t *transport) mayLead(term uint64) bool {
	<-t.n.started
	return t.n.raft.State() == hraft.Leader && t.n.raft.CurrentTerm() == term
}

// awaitReturn delays the failure of an append until the follower answers a heartbeat again. The library doubles its
// pause after each failure, so it would leave a restarted follower without entries for up to 10 s.
func (t *transport) awaitReturn(id hraft.ServerID, term uint64, failed time.Time) {
	isFollower := func(m Member) bool { return m.ID == string(id) }
	for t.n.leadsIn(term) && slices.ContainsFunc(t.n.Members(), isFollower) {
		answered := t.heartbeats.changed.Changed()
		if t.heartbeats.answeredSince(id, failed) || !retry.SleepOrWake(t.n.ctx, t.n.cfg.HeartbeatTimeout, answered) {
			return
		}
	}
}

// header is what the library puts before each message of this member.
func (n *Node) header() hraft.RPCHeader {
	return hraft.RPCHeader{ProtocolVersion: hraft.ProtocolVersionMax, ID: []byte(n.self), Addr: []byte(n.cfg.Address)}
}

// RequestVote implements hraft.Transport.
func (t *transport) RequestVote(
	id hraft.ServerID, at hraft.ServerAddress, args *hraft.RequestVoteRequest, resp *hraft.RequestVoteResponse,
) error {
	return t.canvass(func() error { return t.NetworkTransport.RequestVote(id, t.target(id, at), args, resp) })
}

// RequestPreVote implements hraft.WithPreVote.
func (t *transport) RequestPreVote(
	id hraft.ServerID, at hraft.ServerAddress, args *hraft.RequestPreVoteRequest, resp *hraft.RequestPreVoteResponse,
) error {
	return t.canvass(func() error { return t.NetworkTransport.RequestPreVote(id, t.target(id, at), args, resp) })
}

// canvass asks for a vote. Between elections nothing uses the pooled connections among followers, so one may be from
// before the voter's restart. The request is repeated on a new one, or the election would wait for its timeout.
func (t *transport) canvass(ask func() error) error {
	if t.n.removal.happened() {
		return errRemoved
	}
	if t.n.lostEntries() {
		return errLostEntries
	}
	if err := ask(); err == nil || errors.Is(err, errDialing) {
		return err
	}
	t.CloseStreams()
	return ask()
}

// InstallSnapshot implements hraft.Transport.
func (t *transport) InstallSnapshot(
	id hraft.ServerID, at hraft.ServerAddress, args *hraft.InstallSnapshotRequest, resp *hraft.InstallSnapshotResponse,
	data io.Reader,
) error {
	if !t.n.leadsIn(args.Term) {
		return hraft.ErrNotLeader
	}
	if t.n.Agreement().Diverged != "" {
		return ErrDiverged
	}
	began := time.Now()
	err := t.NetworkTransport.InstallSnapshot(id, t.target(id, at), t.n.terms.withTerms(args), resp, data)
	if err != nil {
		t.awaitReturn(id, args.Term, began)
	} else if resp.Success && args.LastLogIndex == t.n.raft.LastIndex() {
		// The follower may have uncommitted entries beyond the snapshot, and only a new entry makes it drop them.
		t.n.raft.Barrier(t.n.cfg.HeartbeatTimeout)
	}
	return err
}

// TimeoutNow implements hraft.Transport.
func (t *transport) TimeoutNow(
	id hraft.ServerID, at hraft.ServerAddress, args *hraft.TimeoutNowRequest, resp *hraft.TimeoutNowResponse,
) error {
	return t.NetworkTransport.TimeoutNow(id, t.target(id, at), args, resp)
}
