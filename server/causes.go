package server

import (
	"errors"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks/finding"
)

// causeOfRefusal returns the cause of the finding about an error of Ready.
func (s *Server) causeOfRefusal(err error) finding.Cause {
	diverged := s.cfg.Cluster.Diverged() != nil
	refused := s.cfg.Cluster.Refused != nil && s.cfg.Cluster.Refused() != "" // the error then says why
	if errors.Is(err, identity.RefusedStale) && !diverged && !refused {
		return finding.EffectOf(finding.NoLeader)
	}
	return finding.OriginOf(finding.NotIssuing(s.cfg.MemberID))
}
