package server

import (
	"context"

	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/internal/scopes"
)

// checks lists what countersign check runs, in order.
func (s *Server) checks() []checkup.Check {
	return scopes.LimitChecks(append([]checkup.Check{
		{Name: "members", Run: s.examineMembers},
		{Name: "issuing", AtEveryMember: true, Run: s.examineIssuing},
		{Name: "clock", AtEveryMember: true, Run: s.clock.ExamineClocks},
		{Name: "versions", Run: s.membership.ExamineVersions},
		{Name: "divergence", Run: s.membership.ExamineDivergence},
		{Name: "audit", AtEveryMember: true, Run: s.anchors.Examine},
		{Name: "disk", Run: s.membership.ExamineDisks},
		{Name: "authorities", Run: s.authority.ExamineAuthorities},
		{Name: "roots", Run: func(ctx context.Context, x *checkup.Report) {
			s.authority.ExamineRoots(ctx, x)
			s.partners.ExamineRoots(ctx, x)
		}},
		{Name: "seal", Run: s.membership.ExamineSeal},
		{Name: "kek", Run: s.membership.ExamineKEKs},
		{Name: "backups", Run: func(ctx context.Context, x *checkup.Report) {
			s.membership.ExamineBackups(ctx, x)
			examineBackupKeys(x)
			s.authority.ExamineRevocations(ctx, x)
			examineUnsavedAuthorities(x, s.cfg.State.Authorities())
			s.transit.ExamineBackups(ctx, x)
		}},
		{Name: "admins", Run: s.membership.ExamineAdmins},
		{Name: "staleness", Run: s.membership.ExamineStaleness},
		{Name: "settings", Run: examineSettings},
		{Name: "rotation", AtEveryMember: true, Run: s.authority.ExamineRotations},
		{Name: "revocations", Run: s.sites.Examine},
		{Name: "federation", Run: s.partners.ExamineEndpoints},
		{Name: "migration", Run: s.migration.Examine},
		{Name: "agents", AtEveryMember: true, Run: func(ctx context.Context, x *checkup.Report) {
			s.losses.Examine(x)
			s.census.ExamineAgents(ctx, x)
		}},
		{Name: "name-constraint", Run: s.authority.ExamineConstraint},
		{Name: "powers", Run: func(ctx context.Context, x *checkup.Report) {
			s.access.ExaminePowers(ctx, x)
			s.scopes.ExamineRoles(ctx, x)
		}},
		{Name: "entries", Run: func(ctx context.Context, x *checkup.Report) {
			s.planner.ExamineEntries(ctx, x)
			s.insight.ExamineSurplus(ctx, x)
		}},
		{Name: "scopes", Run: s.scopes.ExamineStranded},
		{Name: "intentions", Run: s.rules.Examine},
		{Name: "secrets", Run: s.secrets.Examine},
		{Name: "databases", Run: s.databases.Examine},
		{Name: "kube-clusters", Run: s.operator.ExamineKubeClusters},
		{Name: "providers", AtEveryMember: true, Run: s.providers.Examine},
		{Name: "acme", Run: s.accounts.Examine},
		{Name: "kube-home", Run: s.home.Examine},
		{Name: "mesh", AtEveryMember: true, Run: s.directory.Examine},
	}, s.cfg.Checks...))
}
