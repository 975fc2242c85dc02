package livesvids

import (
	"time"

	"countersign.io/countersign/identity"
)

// AgentStatus is what a member knows about an agent's stream.
type AgentStatus struct {
	Connected          bool
	Version            string
	Revision, Sequence uint64 // acknowledged
	Workloads          int
	Hostname, Address  string // see Party
}

// Workload is one that a connected agent serves, as that agent reports it.
type Workload struct {
	Selectors       []identity.Selector // sorted, without facts
	Entries         []string            // that its SVIDs were issued by; none: it was refused a moment ago
	SVIDs           []SVID              // that have not expired
	Agent, Hostname string              // empty for a pod without an agent
}

// SVID is an X.509-SVID that a workload holds.
type SVID struct {
	Entry    string
	NotAfter time.Time // zero: the agent does not tell
}

// Merge combines two members' reports about one party.
func (p Party) Merge(o Party) Party {
	switch {
	case p.Connected != o.Connected:
		if o.Connected {
			p, o = o, p
		}
		return p
	case !p.Connected:
		if o.Seen.After(p.Seen) {
			return o
		}
		return p
	}
	if o.Revision > p.Revision { // its newer stream
		p.Version, p.Revision, p.Workloads = o.Version, o.Revision, o.Workloads
		p.Hostname, p.Address = o.Hostname, o.Address
	}
	p.Sequence = max(p.Sequence, o.Sequence) // a party never loses a bundle
	p.ClaimedSequence, p.ClaimedMark = max(p.ClaimedSequence, o.ClaimedSequence), max(p.ClaimedMark, o.ClaimedMark)
	p.ReportsUse = p.ReportsUse && o.ReportsUse
	p.PostQuantum = p.PostQuantum && o.PostQuantum
	p.SVIDs = max(p.SVIDs, o.SVIDs)
	if o.Until.After(p.Until) {
		p.Until = o.Until
	}
	return p
}

// Party is an agent or a downstream cluster as one member sees it: its bundle sequence, and its use of one authority.
type Party struct {
	ID         string
	Connected  bool
	Seen       time.Time // when it was connected last; zero: not since this member started
	Sequence   uint64
	ReportsUse bool
	SVIDs      uint32
	Until      time.Time // the latest expiry of the SVIDs that it no longer renews
	// PostQuantum says that a downstream cluster has changed to ML-DSA for that kind of authority. Otherwise its
	// Sequence says nothing about ML-DSA keys.
	PostQuantum bool

	// These describe a connected agent to operators. An older member leaves them out.
	Version   string
	Revision  uint64 // acknowledged
	Workloads uint32
	Hostname  string // as the agent reports it
	Address   string // of its connection, without the port
	// Instance tells the processes of one agent apart. It is empty for an older agent or member.
	Instance string
	// The highest bundle sequence and mark of a revocation that it says it has, even if no member has reached them.
	ClaimedSequence, ClaimedMark uint64
	// Proxy is the SPIFFE ID of a proxy because of which the party cannot use an algorithm.
	Proxy string
}

// MaxUses bounds the authorities that one agent may name.
const MaxUses = 64

// GoneAfter is how long the SVIDs of a disconnected agent can stay valid. After that, rotations do not wait for it.
const GoneAfter = identity.MaxX509TTL

// Delivery says whether an agent, or a pod without one, has acknowledged a revision of its proxies' rules.
type Delivery struct {
	Agent          string
	Has, Connected bool
}
