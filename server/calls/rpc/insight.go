package rpc

import (
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

// insightCalls holds the rows of package search. Each admin's call reveals what several others do, so its role must
// include theirs. They answer without a leader, because that is when operators look.
var insightCalls = map[string]Row{
	// The text is not recorded: people paste all sorts of things into a search box.
	adminv1.Insight_Search_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmIfPossible,
		Action: "admin.search", Mode: AuditRead,
	},
	adminv1.Insight_DescribeIdentity_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmIfPossible,
		Action: "admin.describe_identity", Mode: AuditRead,
		On: func(req any) []string { return []string{ShortText(req.(*adminv1.DescribeIdentityRequest).Id)} },
	},
	adminv1.Insight_ListEvents_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.list_events", Mode: AuditBestEffort,
	},
	adminv1.Insight_ListLaggingAgents_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.list_lagging_agents", Mode: AuditBestEffort,
	},
	adminv1.Insight_WatchChanges_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.watch_changes", Mode: AuditBestEffort, Streams: true,
	},
	adminv1.Live_GetActivity_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.get_activity", Mode: AuditBestEffort,
	},
	adminv1.Live_CountHolders_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.count_holders", Mode: AuditBestEffort,
	},
	adminv1.Live_ListIdentities_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmIfPossible,
		Action: "admin.list_identities", Mode: AuditRead,
	},
	adminv1.Live_ListWorkloads_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.list_workloads", Mode: AuditRead,
	},
	adminv1.Live_ExplainEntries_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmIfPossible,
		Action: "admin.explain_entries", Mode: AuditRead,
	},

	// The asking member records an admin's call.
	memberv1.Outcomes_OwnOutcomes_FullMethodName: {
		By:     Member,
		Action: "member.own_outcomes", Mode: AuditByHandler,
	},
	memberv1.Gather_OwnFindings_FullMethodName: {
		By:     Member,
		Action: "member.own_findings", Mode: AuditByHandler,
	},
	memberv1.Gather_OwnCounts_FullMethodName: {
		By:     Member,
		Action: "member.own_counts", Mode: AuditByHandler,
	},
	memberv1.InUse_OwnUses_FullMethodName: {
		By:     Member,
		Action: "member.own_uses", Mode: AuditByHandler,
	},
	memberv1.Served_OwnShare_FullMethodName: {
		By:     Member,
		Action: "member.own_share", Mode: AuditByHandler,
	},
	memberv1.Events_SeenEvents_FullMethodName: {
		By:     Member,
		Action: "member.seen_events", Mode: AuditByHandler,
	},
	memberv1.Events_WatchOwn_FullMethodName: {
		By:     Member,
		Action: "member.watch_own", Mode: AuditByHandler, Streams: true,
	},
}

// Reads returns the actions that an admin can cause by merely looking: his reads, and the questions that members then
// ask each other.
func Reads() map[audit.Action]bool {
	out := map[audit.Action]bool{}
	for _, rows := range tables() {
		for _, row := range rows {
			if row.Mode == AuditRead || row.Mode == AuditBestEffort || row.By == Member {
				out[row.Action] = true
			}
		}
	}
	return out
}
