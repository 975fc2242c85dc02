package server

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/rpc"
)

// policy answers the interceptors' questions from this member's state.
type policy struct{ s *Server }

func (p policy) LiveAgent(c rpc.Caller) (*identity.Agent, error) { return p.s.liveAgent(c) }
func (p policy) CheckIssued(c rpc.Caller) error                  { return p.s.checkIssued(c) }
func (p policy) RoleOf(c rpc.Caller) identity.AdminRole          { return p.s.power(c) }
func (p policy) RoleFor(req any) (identity.AdminRole, string)    { return p.s.demandOf(req) }

func (p policy) CheckAdmin(c rpc.Caller, method string, need identity.AdminRole) error {
	return p.s.remoteAdmin(c, method, need)
}

// issuedHere reports whether a member of this cluster signed the caller's certificate under a valid authority.
func (s *Server) issuedHere(c rpc.Caller) bool {
	return c.IssuedUnder(s.cfg.State.Authorities(), s.cfg.Now())
}

// checkIssued refuses an SVID that no member of this cluster signed under an authority that counts. This member may be the one that has
// yet to hear of the authority.
func (s *Server) checkIssued(c rpc.Caller) error {
	if s.issuedHere(c) {
		return nil
	}
	return fmt.Errorf("%w: the certificate of %s is under no authority of this cluster that this member knows and that counts still: try another member, or connect with a new SVID", identity.ErrUnavailable, c.ID)
}

// recordLag is how long an agent's record may take to reach every member, the difference of their clocks included:
// within it, a missing record means that this member is behind the one that attested the agent.
const recordLag = 2 * time.Minute

// backdate is how long before its issuance an SVID begins.
const backdate = 10 * time.Second

// evictions are the agents that were evicted within recordLag, so that they are told no at once and not "not yet".
type evictions struct {
	mu sync.Mutex
	at map[string]time.Time // by agent ID
}

// add notes an eviction, and forgets those that recordLag covers no longer.
func (e *evictions) add(id string, now time.Time) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.at == nil {
		e.at = map[string]time.Time{}
	}
	maps.DeleteFunc(e.at, func(_ string, at time.Time) bool { return now.Sub(at) > recordLag })
	e.at[id] = now
}

// after reports whether the agent was evicted after t: an SVID of later is of a new attestation that has yet to get here.
func (e *evictions) after(id string, t time.Time) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	at, ok := e.at[id]
	return ok && at.After(t)
}

// liveAgent returns the record of a connected agent: its SVID must still be valid and this cluster's own, and it must be neither banned
// nor evicted, and its service account still be allowed to have agents.
func (s *Server) liveAgent(c rpc.Caller) (*identity.Agent, error) {
	now := s.cfg.Now()
	if !now.Before(c.Expires) {
		return nil, fmt.Errorf("%w: the SVID that this connection was made with expired at %s: renew it and connect anew", identity.ErrUnauthenticated, c.Expires.UTC().Format(time.RFC3339))
	}
	if err := s.checkIssued(c); err != nil {
		return nil, err
	}
	a, ok := s.cfg.State.Agent(c.ID.String())
	switch {
	case !ok && now.Sub(c.Issued) < recordLag && !s.evicted.after(c.ID.String(), c.Issued.Add(backdate)):
		return nil, fmt.Errorf("%w: this member does not know agent %s yet: try again, or another member", identity.ErrUnavailable, c.ID)
	case !ok:
		return nil, goneError(&identity.Agent{ID: c.ID.String()})
	}
	if err := s.mayServe(a); err != nil {
		return nil, err
	}
	if begun := s.begun(a); c.Issued.Add(backdate).Before(begun) && !begun.After(now) { // else a wrong clock has said so
		return nil, fmt.Errorf("%w: this SVID is from before agent %s was evicted: attest anew", identity.ErrUnauthenticated, a.ID)
	}
	return a, nil
}

// begun is since when an agent has been on record without a break: what was issued before does not count again because its machine, or
// whoever has its name now, was let in since. Only of agents that can attest anew, since a clock may have been wrong.
func (s *Server) begun(a *identity.Agent) time.Time {
	if !node.Reattestable(a.Kind) || s.cfg.State.Level() < 2 { // which keeps the first time
		return time.Time{}
	}
	if !a.FirstAt.IsZero() {
		return a.FirstAt.Truncate(time.Second)
	}
	return a.AttestedAt.Truncate(time.Second)
}

// mayServe refuses an agent on record that is none any more: banned, itself or with another of its machine, or attested by what its kube
// cluster no longer lets in.
func (s *Server) mayServe(a *identity.Agent) error {
	if a.Banned {
		return goneError(a)
	}
	if other, ok := s.cfg.State.BannedWith(a); ok {
		return bannedWith(a, other)
	}
	return s.accountAllowed(a)
}

// accountAllowed refuses an agent whose pod's service account was taken off its kube cluster's list after it was attested:
// who takes it off does not want its agents any more, and must not have to find and evict each.
func (s *Server) accountAllowed(a *identity.Agent) error {
	if a.KubeAccount == "" {
		return nil
	}
	if k, ok := s.cfg.State.KubeCluster(a.KubeCluster); ok && slices.Contains(k.AgentAccounts, a.KubeAccount) {
		return nil
	}
	return fmt.Errorf("%w: agent %s was attested as service account %s, whose pods may no longer be agents of kube cluster %q: allow it with countersign kube add --replace --agent-account %s", identity.ErrDenied, a.ID, a.KubeAccount, a.KubeCluster, a.KubeAccount)
}
