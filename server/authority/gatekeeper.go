package authority

import (
	"context"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/state"
)

// GatesConfig is what Gates needs.
type GatesConfig struct {
	peers.Self
	State  state.Reader
	Clock  stopwatch
	Census Census
	Ledger Ledger
	// PublishAhead returns how long a new key must be published before it signs, for readers that poll; nil or 0: none
	// do.
	PublishAhead func(identity.AuthorityKind) time.Duration `part:"optional"`
	// Uploaded must return for how long a JWT key has been in the bucket that verifiers read, or why it may not be
	// there; nil: there is no such bucket.
	Uploaded func(keyID string) (time.Duration, error) `part:"optional"`
	// KubeletsNeed must return how much longer a key takes to reach the pods that mount the bundle. The key is a root
	// (DER) or the ID of a JWT key. If a copy of the bundle may lack the key, it must return why, and the whole time
	// that the key will take once it is written. nil: no pod can mount the bundle.
	KubeletsNeed func(kind identity.AuthorityKind, key string) (time.Duration, error) `part:"optional"`
	// SPIRELacks must say why workloads on SPIRE may not trust an authority yet; empty: they do, or there are none.
	SPIRELacks func(*identity.Authority) string
	// Settle is how long programs get to load what their agent has sent; at least ackSettle.
	Settle time.Duration
	// ACME returns the accounts whose clients have valid certificates under an authority, and the members that could
	// not be asked.
	ACME func(ctx context.Context, authority string, census time.Time) (uses []livesvids.AccountUse, silent []string)
	// Holders lists those who must get a new key.
	Holders *rollout.List
}

// Ledger tracks how long the SVIDs that this member signed stay valid. *livesvids.Ledger implements it.
type Ledger interface {
	LongestTTL(kind identity.AuthorityKind) time.Duration
}

// Census asks all members what their agents have and use. *presence.Service implements it.
type Census interface {
	CheckKeyOpens(a *identity.Authority) error
	// Take must list every member that could not be asked in Failed.
	Take(ctx context.Context, kind identity.AuthorityKind, authority string) presence.Result
	// Lacking is Take for only the members and connected parties that cannot use an algorithm.
	Lacking(ctx context.Context, alg identity.Algorithm) presence.Result
}

// Gates decides whether an authority may take its next step (gate.go). It cannot write the state.
type Gates struct {
	cfg GatesConfig

	mu    sync.Mutex
	acked map[identity.AuthorityKind]fullAck
	held  lastUse
}

// NewGates starts nothing.
func NewGates(cfg GatesConfig) *Gates {
	cfg.Settle = max(cfg.Settle, ackSettle)
	if cfg.KubeletsNeed == nil {
		cfg.KubeletsNeed = func(identity.AuthorityKind, string) (time.Duration, error) { return 0, nil }
	}
	return &Gates{cfg: cfg, acked: map[identity.AuthorityKind]fullAck{}}
}

// fullAck is when this member first saw that all parties had acknowledged an authority.
type fullAck struct {
	authority string
	since     time.Time
	missed    map[string]bool // the parties that the last census since then did not find with the bundle
	checked   time.Time       // when that census was
}

// moveWithin is how soon a census must find an agent that the one before has missed.
const moveWithin = 3 * rotatePoll

// ackedSince records whether all parties have acknowledged an authority, and returns since when; zero: not all have.
//
// A census can miss an agent that moves from one member to another, as each does when it renews its own SVID. In a
// large fleet some agent always does, and the time to settle would never pass. So that time runs on if the next
// census comes soon and finds the agent. The gate is shut while anybody is missed.
func (s *Gates) ackedSince(a *identity.Authority, g *gate, now time.Time) time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	ack := s.acked[a.Kind]
	holds := ack.authority == a.ID && !ack.since.After(now) &&
		(len(ack.missed) == 0 || now.Sub(ack.checked) <= moveWithin)
	missed := map[string]bool{}
	for _, w := range g.waiting {
		holds = holds && w.moves && !ack.missed[w.name]
		missed[w.name] = true
	}
	switch {
	case holds:
	case g.open():
		ack.since = now
	default:
		delete(s.acked, a.Kind)
		return time.Time{}
	}
	s.acked[a.Kind] = fullAck{a.ID, ack.since, missed, now}
	if !g.open() {
		return time.Time{}
	}
	return ack.since
}

// lastUse is when this member last saw that agents held SVIDs under an authority.
type lastUse struct {
	authority string
	at        time.Time
}

// lastHeld records how many SVIDs agents hold under an authority, and returns when they last held any; zero: never.
// They count as held throughout a lull, whatever a census for a status finds meanwhile.
func (s *Gates) lastHeld(a *identity.Authority, g gate) time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.held.at.After(g.at.Add(longestPoll)) { // the clock was set back
		s.held.at = g.at
	}
	if until := g.at.Add(g.lull()); g.svids > 0 && (s.held.authority != a.ID || until.After(s.held.at)) {
		s.held = lastUse{a.ID, until}
	}
	if s.held.authority != a.ID {
		return time.Time{}
	}
	return s.held.at
}

// sequenceGate is open once all parties have the bundle with this sequence number.
func (s *Gates) sequenceGate(ctx context.Context, sequence uint64, now time.Time) gate {
	return s.bundleGate(s.cfg.Census.Take(ctx, identity.AuthorityX509, ""), sequence, rollout.KeptRoot{}, "", now)
}

// fetchTime returns how long a new key must be published for all who poll, and names the slowest of them.
func (s *Gates) fetchTime(kind identity.AuthorityKind, newRoot bool) (longest time.Duration, who string) {
	// Only roots are published, so there is nothing to fetch for an X.509 authority under the same root.
	if s.cfg.PublishAhead != nil && (newRoot || kind == identity.AuthorityJWT) {
		longest = s.cfg.PublishAhead(kind)
	}
	who = "federated trust domains"
	for _, h := range s.cfg.Holders.Outside(kind) {
		if h.FetchTime > longest && (newRoot || h.Kind != rollout.ACME) {
			longest, who = h.FetchTime, string(h.Kind)+" "+h.Name
		}
	}
	return longest, who
}

// kubeletGate waits until a key has had time to reach the pods that mount the bundle. It takes the results of
// KubeletsNeed.
func (s *Gates) kubeletGate(left time.Duration, unpublished error) gate {
	g := gate{at: s.cfg.Now()}
	switch {
	case unpublished != nil:
		g.wait(time.Time{}, publishing, "%v", unpublished)
	case left > 0:
		g.wait(g.at.Add(left), publishing, "kubelets need time to refresh the bundle that pods mount")
	}
	return g
}

// keyOpens reports whether this member could sign with the authority.
func (s *Gates) keyOpens(a *identity.Authority) bool { return s.cfg.Census.CheckKeyOpens(a) == nil }

// usualWait is how long a gate may stay shut only because SVIDs are still valid.
func (s *Gates) usualWait(kind identity.AuthorityKind) time.Duration {
	return s.cfg.Ledger.LongestTTL(kind)
}
