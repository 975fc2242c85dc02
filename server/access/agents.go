package access

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/rpc"
)

// issuedHere reports whether a member of this cluster signed the caller's certificate under a valid authority.
func (s *Service) issuedHere(c rpc.Caller) bool {
	return c.IssuedUnder(s.cfg.State.Authorities(), s.cfg.Now())
}

// CheckIssued refuses an SVID unless a member of this cluster signed it under a valid authority. The error invites a
// retry, because this member may not know the authority yet.
func (s *Service) CheckIssued(c rpc.Caller) error {
	if s.issuedHere(c) {
		return nil
	}
	return fmt.Errorf("%w: the certificate of %s is under no authority of this cluster that this member knows and "+
		"that counts still: try another member, or connect with a new SVID", identity.ErrUnavailable, c.ID)
}

// recordLag is how long an agent's record may take to reach every member, the difference of their clocks included:
// within it, a missing record means that this member is behind the one that attested the agent.
const recordLag = 2 * time.Minute

// evictions holds the agents evicted within recordLag, so that they get a final refusal instead of "try again".
type evictions struct {
	mu sync.Mutex
	at map[string]time.Time // by agent ID
}

// add notes evictions, and forgets those that recordLag covers no longer.
func (e *evictions) add(now time.Time, ids ...string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.at == nil {
		e.at = map[string]time.Time{}
	}
	maps.DeleteFunc(e.at, func(_ string, at time.Time) bool { return now.Sub(at) > recordLag })
	for _, id := range ids {
		e.at[id] = now
	}
}

// after reports whether the agent was evicted after t. An SVID issued after the eviction comes from a new attestation
// that has not reached this member.
func (e *evictions) after(id string, t time.Time) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	at, ok := e.at[id]
	return ok && at.After(t)
}

// LiveAgent returns a connected agent's record. The SVID must be valid and issued by this cluster, the agent neither
// banned nor evicted, and its service account still allowed.
func (s *Service) LiveAgent(c rpc.Caller) (*identity.Agent, error) {
	now := s.cfg.Now()
	if until := c.ServedUntil(); !now.Before(until) {
		// This member's clock may be ahead. ErrWrongTime tells the agent that another member may answer.
		return nil, fmt.Errorf(
			"%w: %w: the SVID that this connection was made with expired at %s: renew it and connect anew",
			identity.RefusedSVIDExpired, identity.ErrWrongTime, until.UTC().Format(time.RFC3339))
	}
	if err := s.CheckIssued(c); err != nil {
		return nil, err
	}
	a, ok := s.cfg.State.Agent(c.ID.String())
	switch {
	case !ok && now.Sub(c.Issued) < recordLag && !s.evicted.after(c.ID.String(), c.Issued.Add(rpc.Backdate)):
		return nil, fmt.Errorf("%w: this member does not know agent %s yet: try again, or another member",
			identity.ErrUnavailable, c.ID)
	case !ok:
		return nil, GoneError(&identity.Agent{ID: c.ID.String()})
	}
	if err := s.CheckAgent(a); err != nil {
		return nil, err
	}
	// a future time comes from a wrong clock
	if begun := s.recordedSince(a); c.Issued.Add(rpc.Backdate).Before(begun) && !begun.After(now) {
		return nil, fmt.Errorf("%w: this SVID is from before agent %s was evicted: attest anew",
			identity.ErrUnauthenticated, a.ID)
	}
	return a, nil
}

// recordedSince returns since when an agent has been on record without a break. Older SVIDs must not become valid again
// when a machine is readmitted under that name. A clock may have been wrong, so this applies only to agents that can
// attest again.
func (s *Service) recordedSince(a *identity.Agent) time.Time {
	if !node.Reattestable(a.Kind) || s.cfg.State.Level() < 2 { // level 2 records FirstAt
		return time.Time{}
	}
	if !a.FirstAt.IsZero() {
		return a.FirstAt.Truncate(time.Second)
	}
	return a.AttestedAt.Truncate(time.Second)
}

// CheckAgent refuses a recorded agent that is banned, shares a machine with a banned agent, has a service account that
// its kube cluster no longer allows, or rests on an identity provider that has changed.
func (s *Service) CheckAgent(a *identity.Agent) error {
	if a.Banned {
		return GoneError(a)
	}
	if other, ok := s.cfg.State.BannedWith(a); ok {
		return BannedWithError(a, other)
	}
	if a.Provider != "" && (s.cfg.AdmitsInstance == nil || !s.cfg.AdmitsInstance(a)) {
		return fmt.Errorf("%w: agent %s was attested by provider %s, which was deleted or changed since: "+
			"it must attest again", identity.ErrDenied, a.ID, a.Provider)
	}
	return s.accountAllowed(a)
}

// accountAllowed refuses an agent whose service account was removed from its kube cluster's list after attestation. The
// operator who removes it should not have to find and evict each agent.
func (s *Service) accountAllowed(a *identity.Agent) error {
	if a.KubeAccount == "" {
		return nil
	}
	if k, ok := s.cfg.State.KubeCluster(a.KubeCluster); ok && slices.Contains(k.AgentAccounts, a.KubeAccount) {
		return nil
	}
	return fmt.Errorf("%w: agent %s was attested as service account %s, whose pods may no longer be "+
		"agents of kube cluster %q: allow it with countersign kube add --replace --agent-account %s",
		identity.ErrDenied, a.ID, a.KubeAccount, a.KubeCluster, a.KubeAccount)
}

// NewTokenAdvice tells an operator how to admit an agent that the cluster does not know.
func NewTokenAdvice(a *identity.Agent) string {
	command := "countersign token create --agent"
	if a != nil && a.KubeNode != "" {
		command += " --kube-node " + a.KubeCluster + "/" + a.KubeNode
	}
	if a != nil {
		for _, s := range a.Selectors {
			if s.Name() == identity.SelectorAgentLabel {
				command += " --label " + strings.Replace(s.Value(), ":", "=", 1)
			}
		}
	}
	return "make a new join token (" + command +
		") and write it to the file that join_token_file names on the agent's node"
}

// ErrNoToken refuses an unknown token without a write, which strangers could otherwise cause at will.
var ErrNoToken = fmt.Errorf("%w: no such join token: it was not made here, or it expired long ago; make another one",
	identity.RefusedJoinToken)

// CheckServed returns why the agent or agentless pod with this session name is no longer served, or nil.
func (s *Service) CheckServed(id string) error {
	if IsPodID(id) {
		return s.CheckPod(id)
	}
	a, ok := s.cfg.State.Agent(id)
	if !ok {
		return GoneError(&identity.Agent{ID: id})
	}
	return s.CheckAgent(a)
}

// GoneError tells a banned or evicted agent why it is refused, and its operator what to do. An evicted agent needs only
// its ID set.
func GoneError(a *identity.Agent) error {
	if a.Banned && (node.IsCloud(a.Kind) || a.Kind == node.KindTPM) {
		return fmt.Errorf("%w: agent %s is banned. If its machine is to be trusted again, "+
			"run countersign agent evict --banned %s", identity.RefusedBanned, a.ID, a.ID)
	}
	if a.Banned {
		return fmt.Errorf("%w: agent %s is banned, for good. If its node is to be trusted again, %s",
			identity.RefusedBanned, a.ID, NewTokenAdvice(a))
	}
	by := ""
	if id, err := spiffeid.FromString(a.ID); err == nil && node.KeepsKey(node.KindOf(id)) {
		by = ". It joined by a token: " + NewTokenAdvice(a)
	}
	return fmt.Errorf(
		"%w: agent %s is not on record any more: it was evicted, or was away for too long. It must attest again%s",
		identity.RefusedAgentGone, a.ID, by)
}

// BannedWithError tells an agent that another agent's ban covers it.
func BannedWithError(a *identity.Agent, other string) error {
	if a.KubeNode != "" {
		return fmt.Errorf("%w: agent %s of node %q of kube cluster %q is banned, and so is every other of that node. "+
			"If the node is to be trusted again, %s",
			identity.RefusedBanned, other, a.KubeNode, a.KubeCluster, NewTokenAdvice(a))
	}
	return fmt.Errorf("%w: agent %s, whose certificate has the common name %q too, is banned. "+
		"If this machine is to be trusted, %s, or give it a certificate of another name",
		identity.RefusedBanned, other, a.CommonName(), NewTokenAdvice(a))
}

// ActiveAgents returns the recorded agents that no ban covers.
func (s *Service) ActiveAgents() []identity.Agent {
	var out []identity.Agent
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Agent
		page, after = s.cfg.State.Agents(after, 1000)
		for _, a := range page {
			if _, with := s.cfg.State.BannedWith(a); !a.Banned && !with {
				out = append(out, *a)
			}
		}
	}
	return out
}
