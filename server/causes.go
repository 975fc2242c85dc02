package server

import (
	"errors"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks/cause"
)

// causeOfRefusal returns the cause of the finding about an error of Ready.
func (s *Server) causeOfRefusal(err error) cause.Link {
	diverged := s.cfg.Cluster.Diverged() != nil
	refused := s.cfg.Cluster.Refused != nil && s.cfg.Cluster.Refused() != "" // the error then says why
	if errors.Is(err, identity.RefusedStale) && !diverged && !refused {
		return cause.EffectOf(cause.NoLeader)
	}
	return cause.OriginOf(cause.NotIssuing(s.cfg.MemberID))
}
