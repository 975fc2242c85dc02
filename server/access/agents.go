package access

import (
	"fmt"

	"countersign.io/countersign/identity"
)

// ErrNoToken refuses an unknown token without a write, which strangers could otherwise cause at will.
var ErrNoToken = fmt.Errorf("%w: no such join token. The token was not created in this cluster, or it expired long "+
	"ago. Create a new one",
	identity.RefusedJoinToken)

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
