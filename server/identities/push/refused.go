package push

import (
	"fmt"
	"sync"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/server/calls/rpc"
)

// refusedKeys records which of the cluster's authorities an agent refuses as compromised. After a restore the agents
// may be the only ones who remember a revocation. A member only warns, because it does not act on an agent's word.
type refusedKeys struct {
	mu sync.Mutex
	by map[string]rpc.Caller // the agent that reported it last, by authority ID
}

func (s *Service) noteRefusedKeys(agent rpc.Caller, hashes [][]byte) {
	if len(hashes) == 0 {
		return
	}
	var reported distrust.List
	reported.Add(hashes...)
	revived := reported.Revived(s.cfg.State.Authorities())
	s.refused.mu.Lock()
	defer s.refused.mu.Unlock()
	if s.refused.by == nil {
		s.refused.by = map[string]rpc.Caller{}
	}
	for _, a := range revived {
		s.refused.by[a.ID] = agent
	}
}

// RefusedKeys describes the trusted authorities that a live agent refuses as compromised.
func (s *Service) RefusedKeys() (out []string) {
	s.refused.mu.Lock()
	defer s.refused.mu.Unlock()
	if len(s.refused.by) == 0 {
		return nil
	}
	for _, a := range s.cfg.State.Authorities() {
		agent, ok := s.refused.by[a.ID]
		if !ok || !a.State.Vouched() {
			continue
		}
		if _, err := s.cfg.Access.LiveAgent(agent); err == nil {
			out = append(out, fmt.Sprintf("agent %s rejects %s authority %s, because it saw that authority revoked "+
				"as compromised. If this cluster was restored or recovered since then, revoke the authority again (%s)",
				agent.ID, a.Kind, a.ID, distrust.Advice(a)))
		}
	}
	return out
}
