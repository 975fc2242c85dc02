package raft

import (
	"slices"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/raft/disk"
)

// readmitTimeouts is how many heartbeat timeouts must pass without a leader before a removed member is admitted again.
// By then the remaining members have held an election.
const readmitTimeouts = 4

// admission tracks removed members in order to refuse them: a certificate outlives a removal.
type admission struct {
	mu      sync.Mutex
	open    bool              // this member's raft has started
	known   map[string]bool   // the members of the last committed configuration; nil before the first
	removed map[string]uint64 // those that were removed since, and the term of that entry

	votedFor string // the peer that last got this member's vote
	votedIn  uint64 // the term of that vote
}

// configured takes a committed configuration and the term of its entry, and returns the members that it removes.
func (a *admission) configured(term uint64, conf hraft.Configuration) (removed []string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	now := map[string]bool{}
	for _, s := range conf.Servers {
		now[string(s.ID)] = true
		delete(a.removed, string(s.ID))
	}
	for id := range a.known {
		if !now[id] {
			removed = append(removed, id)
			if a.removed == nil {
				a.removed = map[string]uint64{}
			}
			a.removed[id] = term
		}
	}
	a.known = now
	if !a.open {
		return nil // nobody has a connection yet
	}
	return removed
}

// begin sets the members with which the first committed configuration is compared.
func (a *admission) begin(members []Member) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.open = true
	if a.known != nil || len(members) == 0 {
		return
	}
	a.known = map[string]bool{}
	for _, m := range members {
		a.known[m.ID] = true
	}
}

func (a *admission) removedIn(id string) (term uint64, ok bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	term, ok = a.removed[id]
	return term, ok
}

func (a *admission) recordVote(peer string, term uint64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.votedFor, a.votedIn = peer, term
}

func (a *admission) hasVotedFor(peer string, term uint64) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.votedFor == peer && a.votedIn == term
}

// configured is called with each committed configuration, in order. That includes the replay of an old log, so a member
// that it removes may have rejoined, and may lead, in a later term.
func (n *Node) configured(term uint64, data []byte) {
	conf, err := disk.DecodeConfiguration(data)
	if err != nil {
		n.log.Error("cannot decode a membership change in the raft log", "error", err)
		return
	}
	for _, id := range n.admission.configured(term, conf) {
		if !slices.ContainsFunc(n.Members(), func(m Member) bool { return m.ID == id }) && id != n.cfg.ID {
			n.mux.disconnectPeer(id, term, time.Now().Add(n.cfg.HeartbeatTimeout))
		}
	}
}

// enforceAdmission closes the connections of removed members, and of peers that connected while no leader was known and
// turned out not to be members.
func (n *Node) enforceAdmission() {
	tick := time.NewTicker(max(5*time.Millisecond, n.cfg.HeartbeatTimeout/2))
	defer tick.Stop()
	for {
		select {
		case <-n.ctx.Done():
			return
		case now := <-tick.C:
			n.mux.sweep(now, n.refusesPeer)
		}
	}
}

// refusesPeer reports whether a peer's raft connection is refused. Absence from the configuration is not enough: the
// peer may have been added since, and may lead. An absent peer is refused
//
//   - while this member is the only one with a vote: any change would have to come from itself;
//   - while this member leads, or heard of a leader within a heartbeat timeout, and that is another. A leader that
//     this member does not know as a member yet gets in once the former is silent.
//
// A peer whose removal this member saw needs a longer silence, and then a term above that of its removal.
func (n *Node) refusesPeer(peer string) bool {
	members := n.Members()
	if peer == "" || peer == n.cfg.ID || len(members) == 0 ||
		slices.ContainsFunc(members, func(m Member) bool { return m.ID == peer }) {
		return false
	}
	if n.votesAlone(members) {
		return true
	}
	removedIn, removed := n.admission.removedIn(peer)
	silence := n.leeway.current()
	if removed {
		silence *= readmitTimeouts
	}
	if n.contact() > silence { // before looking at who leads: an append names its leader first
		return false
	}

	// The library counts a granted vote as contact, but names no leader until the first append. If the candidate were
	// refused meanwhile, it would win the election and then lose its lease.
	_, leader := n.raft.LeaderWithID()
	term := n.raft.CurrentTerm()
	follows := string(leader) == peer || (leader == "" && n.admission.hasVotedFor(peer, term))
	return !follows || (removed && term <= removedIn)
}

// disconnectPeer closes the raft connections from a member that was removed in this term, unless it leads in a later
// one. Its other connections close at the given time, because they may still carry answers, such as the one to its own
// request for removal.
func (m *mux) disconnectPeer(peer string, term uint64, at time.Time) {
	m.mu.Lock()
	var ended []*trackedConn
	for c := range m.conns {
		switch {
		case c.peer != peer || c.leads > term:
		case c.accepted && c.kind == connRaft:
			ended = append(ended, c)
		case c.until.IsZero():
			c.until = at
		}
	}
	m.mu.Unlock()
	for _, c := range ended {
		c.Close()
	}
}

// sweep closes expired connections and the raft connections of refused peers.
func (m *mux) sweep(now time.Time, refusesPeer func(peer string) bool) {
	peers := map[string]bool{}
	m.mu.Lock()
	for c := range m.conns {
		if c.accepted && c.kind == connRaft {
			peers[c.peer] = false
		}
	}
	m.mu.Unlock()
	for peer := range peers {
		peers[peer] = refusesPeer(peer)
	}
	m.mu.Lock()
	var ended []*trackedConn
	for c := range m.conns {
		if !c.until.IsZero() && now.After(c.until) || c.accepted && c.kind == connRaft && peers[c.peer] {
			ended = append(ended, c)
		}
	}
	m.mu.Unlock()
	for _, c := range ended {
		c.Close()
	}
}
