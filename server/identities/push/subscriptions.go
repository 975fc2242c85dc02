package push

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/rpc"
)

// sweepEvery is the least time between two searches for ended subscriptions. A holder's budgets refill within it.
const sweepEvery = 5 * time.Minute

// ruleIndex knows which agent follows the rules of which destination. Agents without proxies do not appear in it.
type ruleIndex struct {
	now, steady func() time.Time

	mu        sync.Mutex // also guards the changing fields of holder, interest, subscription and channel
	holders   map[string]*holder
	provided  map[string]*rate.Limiter // see recordsOf
	byID      map[string]*destination
	byPattern map[identity.Pattern]map[*destination]struct{}
	sequence  uint64    // of the bundle at its last change
	swept     time.Time // steady
}

// holder is an agent, or a pod without one. It outlives its streams, so reconnecting does not refill its budgets.
type holder struct {
	id              string
	proofs, records *rate.Limiter
	maxInterests    int

	interests map[string]*interest // by destination
	streams   int
	left      time.Time // steady; when a stream last ended

	recording chan struct{}     // held while a report is handled; guards recorded
	recorded  map[string]string // the ID of the last durable report, by destination
}

// interest is a holder's proven claim to a destination. It lasts until the SVID ends, because a disconnected agent
// serves its last set for so long.
type interest struct {
	holder *holder
	dest   *destination
	grants []grant // those verified last
	until  time.Time
	acked  uint64
	subs   []*subscription // one for each stream
}

func newHolder(id string) *holder {
	h := &holder{
		id: id, interests: map[string]*interest{}, recording: make(chan struct{}, 1), recorded: map[string]string{},
		maxInterests: api.MaxDestinations, proofs: rate.NewLimiter(100, api.MaxDestinations),
		records: rate.NewLimiter(agentRecords, agentRecords*burstSeconds),
	}
	if access.IsPodID(id) {
		h.maxInterests, h.proofs = rpc.MaxIdentities, rate.NewLimiter(2, 2*rpc.MaxIdentities)
		h.records = rate.NewLimiter(podRecords, podRecords*burstSeconds)
	}
	return h
}

// holderOf returns the holder of a stream, or nil once the stream has ended. Everything that adds to the index comes
// through here, so this is also where it is swept.
func (x *ruleIndex) holderOf(c *channel) *holder {
	x.mu.Lock()
	defer x.mu.Unlock()
	if c.closed {
		return nil
	}
	if now := x.steady(); now.Sub(x.swept) >= sweepEvery {
		x.swept = now
		maps.DeleteFunc(x.holders, func(_ string, h *holder) bool {
			x.dropEnded(h)
			return len(h.interests) == 0 && h.streams == 0 && now.Sub(h.left) >= sweepEvery
		})
	}
	if c.holder == nil {
		id := c.session.agentID
		if x.holders[id] == nil {
			x.holders[id] = newHolder(id)
			if provider := c.session.provider; provider != "" {
				x.holders[id].records = x.recordsOf(provider)
			}
		}
		c.holder = x.holders[id]
		c.holder.streams++
	}
	return c.holder
}

// recordsOf returns the budget of audit records that a provider's workloads share, because each new token is a new
// holder. It is as large as an agent's. The caller holds x.mu.
func (x *ruleIndex) recordsOf(provider string) *rate.Limiter {
	if x.provided == nil {
		x.provided = map[string]*rate.Limiter{}
	}
	if x.provided[provider] == nil {
		x.provided[provider] = rate.NewLimiter(agentRecords, agentRecords*burstSeconds)
	}
	return x.provided[provider]
}

// dropEnded forgets the interests whose SVIDs have ended. The caller holds x.mu.
func (x *ruleIndex) dropEnded(h *holder) {
	now := x.now()
	for id, in := range h.interests {
		if now.Before(in.until) {
			continue
		}
		for _, sub := range in.subs {
			sub.schedule() // the agent must hear of it, because this member's clock may be ahead
		}
		if len(in.subs) > 0 {
			continue
		}
		delete(h.interests, id)
		if delete(in.dest.interests, in); len(in.dest.interests) > 0 {
			continue
		}
		delete(x.byID, id)
		for _, p := range identity.PatternsOf(id) {
			if delete(x.byPattern[p], in.dest); len(x.byPattern[p]) == 0 {
				delete(x.byPattern, p)
			}
		}
	}
}

// interestIn finds or adds an interest. The caller holds x.mu.
func (x *ruleIndex) interestIn(h *holder, id string) (*interest, error) {
	if in := h.interests[id]; in != nil {
		return in, nil
	}
	if len(h.interests) >= h.maxInterests {
		if x.dropEnded(h); len(h.interests) >= h.maxInterests {
			return nil, fmt.Errorf("%w: this agent already subscribes to the access rules of %d destinations (SPIFFE "+
				"IDs), which is the limit. Move some workloads to another node",
				identity.ErrExhausted, h.maxInterests)
		}
	}
	d := x.byID[id]
	if d == nil {
		d = &destination{id: id, interests: map[*interest]struct{}{}}
		x.byID[id] = d
		for _, p := range identity.PatternsOf(id) {
			if x.byPattern[p] == nil {
				x.byPattern[p] = map[*destination]struct{}{}
			}
			x.byPattern[p][d] = struct{}{}
		}
	}
	in := &interest{holder: h, dest: d}
	h.interests[id], d.interests[in] = in, struct{}{}
	return in, nil
}

// grantsOf returns the proofs of a destination that need no second verification.
func (x *ruleIndex) grantsOf(h *holder, id string) []grant {
	x.mu.Lock()
	defer x.mu.Unlock()
	if in := h.interests[id]; in != nil {
		return in.grants
	}
	return nil
}

// Apply passes on changes of the state, which reads must show already.
func (s *Service) Apply(changes []identity.Change) {
	if slices.ContainsFunc(changes, func(c identity.Change) bool { return c.Reset || c.Revocation != "" }) {
		s.followRevocations()
	}
	s.followIntentions(changes)
	s.applyToRules(changes)
	s.hub.Apply(changes)
}

func (s *Service) applyToRules(changes []identity.Change) {
	x := &s.rules
	x.mu.Lock()
	defer x.mu.Unlock()
	patterns := map[identity.Pattern]struct{}{}
	for _, c := range changes {
		if c.Reset || c.Bundle {
			was := x.sequence
			if x.sequence = s.cfg.State.Bundle().Sequence; c.Reset || identity.Recovered(was, x.sequence) {
				patterns[identity.Pattern(s.cfg.TrustDomain.IDString()+"/*")] = struct{}{}
			}
		}
		for _, r := range []*identity.Intention{c.OldIntention, c.NewIntention} {
			if r != nil {
				patterns[r.To] = struct{}{}
			}
		}
	}
	for p := range patterns {
		for d := range x.byPattern[p] {
			d.stale.Store(true)
			for in := range d.interests {
				for _, sub := range in.subs {
					sub.schedule()
				}
			}
		}
	}
}

// RuleDelivery lists this member's agents that follow a destination under to, sorted, including disconnected ones whose
// SVIDs have not ended. An agent has the revision once it has acknowledged it for all those destinations.
func (s *Service) RuleDelivery(to identity.Pattern, revision uint64) []livesvids.Delivery {
	x, now, agents := &s.rules, s.cfg.Now(), map[*holder]livesvids.Delivery{}
	x.mu.Lock()
	for d := range x.byPattern[to] {
		for in := range d.interests {
			if now.Before(in.until) {
				others, seen := agents[in.holder]
				agents[in.holder] = livesvids.Delivery{
					Agent: in.holder.id, Connected: in.holder.streams > 0,
					Has: in.acked >= revision && (others.Has || !seen),
				}
			}
		}
	}
	x.mu.Unlock()
	return slices.SortedFunc(maps.Values(agents), func(a, b livesvids.Delivery) int {
		return cmp.Compare(a.Agent, b.Agent)
	})
}

// HasProxy reports whether an agent or a sidecar of this member says that a proxy with the SPIFFE ID is running, or has
// crashed.
func (s *Service) HasProxy(id string) bool {
	x := &s.rules
	x.mu.Lock()
	defer x.mu.Unlock()

	if d := x.byID[id]; d != nil {
		for in := range d.interests {
			for _, sub := range in.subs {
				if sub.hasProxy {
					return true
				}
			}
		}
	}
	return false
}
