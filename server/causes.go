package server

import (
	"context"
	"errors"
	"slices"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/checks/cause"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/peers"
)

func (s *Server) examineMembers(ctx context.Context, x *checkup.Report) {
	s.membership.ExamineMembers(ctx, x)
	s.linkMemberFindings(x)
}

// linkMemberFindings marks the causes of the findings about the members' health. There is at most one such finding for
// each member, and one for the cluster.
func (s *Server) linkMemberFindings(x *checkup.Report) {
	mark := func(where, severity, kind, key string) {
		for _, f := range x.Findings {
			if f.Where == where && f.Severity == severity {
				f.Cause = &adminv1.Finding_Cause{Kind: kind, Key: key}
			}
		}
	}
	if x.HealthErr == nil && !slices.ContainsFunc(x.Healths, func(h peers.MemberHealth) bool { return h.Leader }) {
		mark("cluster", checkup.Error, cause.Origin, cause.NoLeader)
	}
	for _, h := range x.Healths {
		where := "member " + h.ID
		info, known := x.Infos[h.ID]
		switch {
		case h.Voter && !h.CanCommit():
			mark(where, checkup.Error, cause.Origin, cause.MemberDown(h.ID))
			mark("cluster", checkup.Warning, cause.Effect, cause.MemberDown(h.ID))
		case !known, !h.CanCommit(), info.Disputed != "": // a separate problem
		case !info.Issuing && h.LastContact <= s.cfg.MaxStaleness:
			mark(where, checkup.Error, cause.Effect, cause.NotIssuing(h.ID))
		case h.Impaired == "" && h.LastContact > leaderHeard:
			mark(where, checkup.Error, cause.Effect, cause.NoLeader)
		}
	}
}

// causeOfRefusal returns the cause of the finding about an error of Ready.
func (s *Server) causeOfRefusal(err error) (kind, key string) {
	diverged := s.cfg.Cluster.Diverged != nil && s.cfg.Cluster.Diverged() != nil
	refused := s.cfg.Cluster.Refused != nil && s.cfg.Cluster.Refused() != "" // the error then says why
	if errors.Is(err, identity.RefusedStale) && !diverged && !refused {
		return cause.Effect, cause.NoLeader
	}
	return cause.Origin, cause.NotIssuing(s.cfg.MemberID)
}
