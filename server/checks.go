package server

import (
	"context"

	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/failures"
	"countersign.io/countersign/server/kube/kubedrift"
)

// declaredChecks lists what countersign check runs, in order.
func (s *Server) declaredChecks() checks.List {
	cluster, member, records := checks.OfCluster, checks.OfMember, checks.OfRecords
	all := checks.List{
		checks.New("members", cluster(s.membership.ExamineMembers)),
		checks.New("issuing", member(s.examineIssuing)),
		checks.New("clock", member(s.clock.ExamineClocks)),
		checks.New("versions", cluster(s.membership.ExamineVersions)),
		checks.New("divergence", cluster(s.membership.ExamineDivergence)),
		checks.New("audit", member(s.anchors.Examine)),
		checks.New("disk", cluster(s.membership.ExamineDisks)),
		checks.New("authorities", cluster(s.authority.ExamineAuthorities)),
		checks.New("roots", cluster(s.authority.ExamineRoots), cluster(s.partners.ExamineRoots)),
		checks.New("seal", cluster(s.membership.ExamineSeal)),
		checks.New("kek", cluster(func(ctx context.Context, x *checks.Report) {
			examineSealKeyPlaces(x)
			s.membership.ExamineKEKs(ctx, x)
		})),
		checks.New("backups", cluster(func(ctx context.Context, x *checks.Report) {
			s.membership.ExamineBackups(ctx, x)
			_, hasKey := s.cfg.State.BackupKey()
			examineBackupKeys(x, hasKey, s.cfg.Development)
			s.authority.ExamineRevocations(ctx, x)
			examineUnsavedAuthorities(x, s.cfg.State.Authorities())
		}), records(s.transit.ExamineBackups)),
		checks.New("admins", cluster(s.membership.ExamineAdmins)),
		checks.New("staleness", cluster(s.membership.ExamineStaleness)),
		checks.New("settings", cluster(examineSettings)),
		checks.New("rotation", member(s.authority.ExamineRotations)),
		checks.New("revocations", cluster(s.sites.Examine)),
		checks.New("federation", cluster(s.partners.ExamineEndpoints)),
		checks.New("migration", cluster(s.migration.Examine)),
		checks.New("agents", member(func(ctx context.Context, x *checks.Report) {
			s.losses.Examine(x)
			s.census.ExamineAgents(ctx, x)
		})),
		checks.New("attestation", member(s.refusals.Examine), member(s.nodeCerts.Examine)),
		checks.New("refused-agents", member(s.refusals.ExamineAgents)),
		checks.New("refused-workloads", checks.OfMembersRecords(s.refusals.ExamineWorkloads)),
		checks.New("failing-workloads", records(s.failing.Examine)),
		checks.New("nodes", member(func(_ context.Context, x *checks.Report) { s.push.ExamineNodes(x) })),
		checks.New("sds", member(s.push.ExamineSDS)),
		checks.New("name-constraint", cluster(s.authority.ExamineConstraint)),
		// Only an admin without a scope can grant privileges, and the advice may name agents.
		checks.New("powers", cluster(s.access.ExaminePowers), cluster(s.scopes.ExamineRoles)),
		checks.New("entries", records(s.planner.ExamineEntries), records(s.search.ExamineSurplus)),
		checks.New("agent-labels",
			records(failures.Labels{Entries: s.cfg.State.AllEntries, Agents: s.access.ActiveAgents}.Examine)),
		checks.New("scopes", records(s.scopes.ExamineStranded)),
		checks.New("intentions", records(s.rules.Examine)),
		checks.New("secrets", records(s.secrets.Examine)),
		checks.New("databases", records(s.databases.Examine), member(s.examineRenewals)),
		checks.New("kube-clusters", cluster(s.adminAPI.ExamineKubeClusters), member(s.rereadPins)),
		checks.New("providers", member(s.providers.Examine)),
		checks.New("acme", records(s.accounts.Examine)),
		checks.New("kube-home", cluster(s.home.Examine)),
		checks.New("kube-settings", member(kubedrift.Checker{Settings: s.cfg.Home, State: s.cfg.State}.Examine)),
		checks.New("mesh", member(s.directory.Examine)), // follows kube-clusters, which finds the joined meshes
	}
	for _, c := range s.cfg.Checks {
		all = append(all, checks.Adopt(c))
	}
	if s.cfg.Development {
		all.DropNotices("members", "kek", "kek-here", "backups")
	}
	return all
}

func (s *Server) checks() []checks.Runnable { return s.declaredChecks().Runnable(s.cfg.State.Agent) }

func (s *Server) checksForOtherMember() []checks.Runnable {
	return s.declaredChecks().ForOtherMember().Runnable(s.cfg.State.Agent)
}

// examineRenewals answers another member. The member that was asked reports its own failures with the databases, so
// that a scoped admin sees them too.
func (s *Server) examineRenewals(ctx context.Context, x *checks.Report) {
	if skipmembers.IsAlone(ctx) {
		s.databases.Renewals().Examine(ctx, x)
	}
}

// rereadPins brings the other members' metrics up to date. The member that was asked has just read the pins.
func (s *Server) rereadPins(ctx context.Context, _ *checks.Report) {
	if skipmembers.IsAlone(ctx) {
		s.kubeJoin.RereadPins()
	}
}
