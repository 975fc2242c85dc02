package raft

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	hraft "github.com/hashicorp/raft"
)

const (
	// MaxInfo is how many bytes Config.Info may have. More is not sent.
	MaxInfo = 4 << 10
	// maxStatus bounds the size of another member's status: its addresses and its info, with JSON's escapes.
	maxStatus = 1 << 20
	// behindAfter is more staleness than an election causes.
	behindAfter = 10 * time.Second
)

// errStatus is wrapped by every error about another member's status.
var errStatus = errors.New("invalid member status")

// status describes a member and the addresses that it knows. Each status request and each answer carries one. Unknown
// fields are ignored, because a newer member may send more.
type status struct {
	ID      string        `json:"id"`
	Address string        `json:"address"`
	Peers   []peerAddress `json:"peers,omitempty"` // the last known addresses of the others
	Info    []byte        `json:"info,omitempty"`

	Applied  uint64        `json:"applied,omitempty"`
	Last     uint64        `json:"last,omitempty"`
	LastTerm uint64        `json:"last_term,omitempty"`
	Commit   uint64        `json:"commit,omitempty"`
	Contact  time.Duration `json:"contact,omitempty"` // since it heard of the leader; 0 on the leader, Never
	// Member is set in a request if the sender believes that it is or was a member.
	Member bool `json:"member,omitempty"`
	// Gone is set in the leader's answer if the sender of the request is not a member.
	Gone bool `json:"gone,omitempty"`
	// Lost is the term whose leader this member has just found dead: see succession.
	Lost uint64 `json:"lost,omitempty"`
	// Doubted is the term in which a write of this member is overdue, and Unserved the term whose leader it has given
	// up: see confidence.
	Doubted  uint64 `json:"doubted,omitempty"`
	Unserved uint64 `json:"unserved,omitempty"`
	// Behind is set if this member knows a leader, and yet its state is stale.
	Behind bool `json:"behind,omitempty"`
	condition

	// These serve duplicates. Instance differs for each run of a member, and Stopping says that this run is ending.
	Instance string `json:"instance,omitempty"`
	Stopping bool   `json:"stopping,omitempty"`
	// Checking is set in a request that looks for a second process, so that it starts no other.
	Checking bool `json:"checking,omitempty"`
	// Incumbent is set in an answer if the cluster works with another process of the asking member, at this address.
	Incumbent  string      `json:"incumbent,omitempty"`
	Duplicates []duplicate `json:"duplicates,omitempty"`

	DigestQuestion *digestQuestion `json:"digest_question,omitempty"`
	DigestAnswer   *digestAnswer   `json:"digest_answer,omitempty"`
}

func (st status) marshal() ([]byte, error) {
	b, err := json.Marshal(st)
	if err != nil {
		return nil, fmt.Errorf("encoding status: %w", err)
	}
	return b, nil
}

// leads reports whether the status is that of a leader.
func (st status) leads() bool { return st.ID != "" && st.Contact == 0 }

// parseStatus decodes and checks a status.
func parseStatus(b []byte) (status, error) {
	var st status
	if len(b) > maxStatus {
		return status{}, fmt.Errorf("%w: the other member's status is too large (%d bytes, the limit is %d). This is "+
			"probably a bug in Countersign", errStatus, len(b), maxStatus)
	}
	if err := json.Unmarshal(b, &st); err != nil {
		return status{}, fmt.Errorf("%w: %w", errStatus, err)
	}
	switch {
	case !validAddress(st.ID, st.Address):
		return status{}, fmt.Errorf("%w: the other member sent an invalid member name %.64q or address %.64q. Check "+
			"that member's configuration", errStatus, st.ID, st.Address)
	case len(st.Info) > MaxInfo:
		return status{}, fmt.Errorf("%w: the other member's status details are too large (%d bytes, the limit is "+
			"%d). This is probably a bug in Countersign", errStatus, len(st.Info), MaxInfo)
	case len(st.Peers) > maxBook:
		return status{}, fmt.Errorf("%w: the other member lists too many members (%d, the limit is %d). This is "+
			"probably a bug in Countersign", errStatus, len(st.Peers), maxBook)
	case st.Contact < 0:
		return status{}, fmt.Errorf("%w: the other member reports a negative time since its last contact with the "+
			"leader (%v). This is probably a bug in Countersign", errStatus, st.Contact)
	}
	for _, p := range st.Peers {
		if !validAddress(p.ID, p.Address) {
			return status{}, fmt.Errorf("invalid peer name %.64q or address %.64q: %w", p.ID, p.Address, errStatus)
		}
	}
	return st, nil
}

// status returns this member's current status.
func (n *Node) status() status {
	st := status{
		ID: n.cfg.ID, Address: n.cfg.Address, Peers: n.addresses.first(),
		Applied: n.fsm.appliedIndex(), Last: n.raft.LastIndex(), Commit: n.raft.CommitIndex(), Contact: n.contact(),
		Lost: n.succession.lost.Load(), condition: n.watchdog.condition(),
		Doubted: n.confidence.doubted.Load(), Unserved: n.confidence.lost.Load(),
		Instance: n.instance, Stopping: n.closing.Load() || n.hasFailed(), Duplicates: n.duplicates.recent(),
	}
	if err := n.Agreement().Err(); err != nil { // it can neither lead nor be counted on to commit
		st.Stalled = err.Error()
	}
	if n.lostEntries() {
		st.Stalled = errLostEntries.Error()
	}
	leader, _ := n.Leader()
	st.Behind = leader != "" && n.Staleness() > behindAfter
	st.LastTerm = n.logs.LastTerm(n.raft.CurrentTerm())
	if n.cfg.Info != nil {
		if info := n.cfg.Info(); len(info) <= MaxInfo {
			st.Info = info
		} else {
			n.log.Error("this member's status is too large to send, so the other members see only a part of it",
				"bytes", len(info), "limit", MaxInfo)
		}
	}
	return st
}

// contact is how long ago this member heard of the leader.
func (n *Node) contact() time.Duration {
	if n.raft.State() == hraft.Leader {
		return 0
	}
	last := n.raft.LastContact()
	if beat := n.transport.heartbeats.lastReceived(); beat.After(last) { // raft may be waiting for the disk
		last = beat
	}
	if last.IsZero() {
		return Never
	}
	return since(last, time.Now())
}

// answerStatus answers a status request. It trusts the sender's status only for the sender's own address.
func (n *Node) answerStatus(ctx context.Context, peer string, payload []byte) answer {
	asker, err := parseStatus(payload)
	var incumbent string
	if err != nil {
		n.log.Warn("ignoring a member's status that cannot be decoded; check that the members run compatible versions",
			"member", peer, "error", err)
	} else if _, isMember := n.member(peer); isMember && asker.ID == peer {
		incumbent = n.duplicates.check(ctx, asker)
		n.duplicates.learn(asker)
		n.confidence.hear(asker)
	}
	if err == nil && incumbent == "" {
		n.learnAddresses(peer, asker)
	}
	st := n.status()
	st.Incumbent = incumbent
	st.DigestAnswer = n.answerDigest(ctx, asker.DigestQuestion)
	st.Gone = peer != "" && asker.Member && n.confirmNonMember(ctx, peer)
	b, err := st.marshal()
	if err != nil {
		n.log.Error("cannot send this member's status", "error", err)
		return answer{index: n.fsm.appliedIndex()}
	}
	return answer{index: st.Applied, result: b}
}

// askStatus asks a member for its status.
func (n *Node) askStatus(ctx context.Context, m Member) (status, error) {
	return n.askStatusWith(ctx, m, nil)
}

func (n *Node) askStatusWith(ctx context.Context, m Member, q *digestQuestion) (status, error) {
	own, err := n.statusRequest(q)
	if err != nil {
		return status{}, err
	}
	a, err := n.askMember(ctx, m, request{kindStatus, own})
	if err != nil {
		return status{}, err
	}
	st, err := parseStatus(a.result)
	if err != nil {
		return status{}, fmt.Errorf("asking member %s: %w", m.ID, err)
	}
	if st.ID != m.ID {
		return status{}, fmt.Errorf("expected member %s, but %q answered: %w", m.ID, st.ID, errOther)
	}
	n.learnAddresses(m.ID, st)
	n.checkRemoval(m.ID, st)
	n.duplicates.answered(st)
	return st, nil
}

// statusRequest encodes this member's status for a request.
func (n *Node) statusRequest(q *digestQuestion) ([]byte, error) {
	st := n.status()
	st.DigestQuestion = q
	st.Member = len(n.Members()) > 0 // a leader has sent a configuration, so this member was added once
	return st.marshal()
}

// learnAddresses records the addresses in a status. An authenticated peer's own address is preferred from now on; the
// others are hints. Addresses of non-members are ignored.
func (n *Node) learnAddresses(peer string, st status) {
	members := map[string]bool{}
	for _, m := range n.Members() {
		members[m.ID] = true
	}
	if peer != "" && st.ID == peer && members[peer] {
		n.addresses.found(peer, st.Address)
	}
	if peer != "" && !members[peer] {
		return // for example a removed member
	}
	for _, p := range st.Peers {
		if p.ID != peer && members[p.ID] {
			n.addresses.addHint(p.ID, p.Address)
		}
	}
}
