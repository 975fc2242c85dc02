package push

import (
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

// HasRoom reports whether this member serves no more than its share of the agents, give or take a tenth. The agents of
// a member without room move on when they renew their SVIDs, which evens out the load after a member was away. The
// share is too high while many agents on record are gone; see rpc.Caller.Extend for what bounds that.
func (s *Service) HasRoom() bool {
	share := s.cfg.State.AgentCount()/max(len(s.cfg.State.Members()), 1) + 1
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	return len(s.hub.sessions)-s.hub.pods <= share+share/10
}

// When a member stops, its agents choose among the others at random. In a rolling restart that piles them up: one
// member has just started and is empty, while the other has half of the fleet and would get most of the rest. Its
// connections and workloads set the memory that every member must be given. So a member sheds load: once it has the
// share that it must carry when only a majority is up, it redirects further agents.

const (
	// minCrowd is the number of agents up to which a member redirects none, because they cost it little.
	minCrowd = 500
	// redirectsKept is how long a member remembers whom it has redirected, from the last of them.
	redirectsKept = time.Minute
)

var errCrowded = fmt.Errorf("%w: this member serves more than its share of the agents. Try another member, or try "+
	"again",
	identity.ErrUnavailable)

// redirects holds the agents that were sent to another member. It is guarded by hub.mu.
type redirects struct {
	agents map[string]bool
	last   time.Time // steady
}

// redirectIfCrowded refuses an agent's new stream if another member has more room. It does so only once, because the
// agent may be unable to use the others.
func (s *Service) redirectIfCrowded(agentID string) error {
	if !s.cfg.InQuorum() {
		return nil
	}
	fleet := s.cfg.State.AgentCount()
	share := fleet / (len(s.cfg.State.Members())/2 + 1)
	limit := max(share+share/20, minCrowd) // random choice misses an even split by less than that twentieth

	h := s.hub
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.sessions)-h.pods < limit || len(h.byAgent[agentID]) > 0 {
		return nil
	}
	r, now := &s.redirected, h.steady()
	if r.agents == nil || now.Sub(r.last) > redirectsKept || len(r.agents) > 2*fleet {
		r.agents = map[string]bool{}
	}
	if r.agents[agentID] {
		return nil
	}
	r.agents[agentID], r.last = true, now
	return errCrowded
}
