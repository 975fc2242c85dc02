package rpc

import (
	adminv1 "countersign.io/countersign/api/admin/v1"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
)

// calls has one row for each method. Nobody may call a method without a row. docs/admin/roles.md explains the roles.
var calls = map[string]Row{
	workloadv1.Workload_IssueX509_FullMethodName: {
		By:     Agent | Guest,
		Action: audit.IssueX509, Mode: AuditByHandler,
	},
	workloadv1.Workload_IssueJWT_FullMethodName: {
		By:     Agent | Guest,
		Action: audit.IssueJWT, Mode: AuditByHandler, On: askedID,
	},
	workloadv1.Workload_IssueWIT_FullMethodName: {
		By:     Agent,
		Action: audit.IssueWIT, Mode: AuditByHandler,
	},

	nodev1.Node_Attest_FullMethodName: {
		By: anyone, Limit: asStranger,
		Action: audit.AttestNode, Mode: AuditByHandler,
	},
	nodev1.Node_Renew_FullMethodName: {
		By:     Agent,
		Action: audit.RenewAgent, Mode: AuditByHandler,
	},
	nodev1.Node_Sync_FullMethodName: {
		By:     Agent,
		Action: audit.SyncAgent, Mode: AuditByHandler, Streams: true,
	},
	// The caller is one pod, which shows its own token.
	nodev1.Node_Follow_FullMethodName: {
		By:     Guest,
		Action: audit.FollowPod, Mode: AuditByHandler, Streams: true,
	},

	// They decide nothing, so only refusals are recorded.
	workloadv1.Workload_CheckPeers_FullMethodName: {
		By:     Agent | Guest,
		Action: "agent.check_peers", Mode: AuditByHandler,
	},
	nodev1.Brokers_WatchBroker_FullMethodName: {
		By:     Agent,
		Action: "agent.watch_broker", Mode: AuditByHandler, Streams: true,
	},
	meshv1.Directory_Resolve_FullMethodName: {
		By:     Agent,
		Action: "agent.resolve", Mode: AuditByHandler, Streams: true,
	},

	memberv1.Member_Join_FullMethodName: {
		By: anyone, Limit: asStranger,
		Action: audit.JoinMember, Mode: AuditByHandler, On: joinSubject,
	},
	// It decides nothing, so only refusals are recorded.
	memberv1.Member_Report_FullMethodName: {
		By:     Member,
		Action: audit.ReportUses, Mode: AuditByHandler,
	},
	memberv1.Member_Keyring_FullMethodName: {
		By:     Member,
		Action: audit.GiveKeyring, Mode: AuditByHandler,
	},

	memberv1.Refreshing_State_FullMethodName: {
		By:     Member,
		Action: "member.refresh_state", Mode: AuditRead,
	},
	memberv1.Refreshing_Refresh_FullMethodName: {
		By:     Member,
		Action: "member.refresh_federation", Mode: AuditRead, On: federationSubject,
	},

	// They decide nothing, so only refusals are recorded. The asking member records an admin's call.
	memberv1.Rules_Deliveries_FullMethodName: {
		By:     Member,
		Action: "member.deliveries", Mode: AuditByHandler, Streams: true,
	},
	memberv1.Imports_ImportStates_FullMethodName: {
		By:     Member,
		Action: "member.import_states", Mode: AuditByHandler, Streams: true,
	},
	memberv1.Rules_SeenTraffic_FullMethodName: {
		By:     Member,
		Action: "member.seen_traffic", Mode: AuditByHandler,
	},

	downstreamv1.Downstream_Sign_FullMethodName: {
		By: Workload, doors: map[Kind]authn.Door{Workload: authn.DownstreamSign},
		Action: audit.IssueDownstream, Mode: AuditByHandler,
	},
	downstreamv1.Downstream_Sync_FullMethodName: {
		By: Workload, doors: map[Kind]authn.Door{Workload: authn.DownstreamSync},
		Action: audit.PublishKeys, Mode: AuditByHandler, Streams: true,
	},

	// A member's token needs a higher role: see Policy.RoleFor. The handler adds the token's ID to the record.
	adminv1.Admin_CreateToken_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.create_token", Mode: AuditChange, Of: "join token", On: tokenSubject, With: tokenDetails,
	},
	adminv1.JoinTokens_ListJoinTokens_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_tokens", Mode: AuditRead,
	},
	adminv1.JoinTokens_RevokeJoinToken_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOnCall, Leader: confirmAlways,
		Action: "admin.revoke_token", Mode: AuditChange, On: tokenSubject,
	},
	// Members believe what the kube cluster's key signs, also about the pods of admins.
	adminv1.Admin_AddKubeCluster_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.add_kube_cluster", Mode: AuditChange, On: kubeSubject, With: kubeDetails,
	},
	adminv1.Admin_ListKubeClusters_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_kube_clusters", Mode: AuditRead,
	},
	adminv1.Admin_DeleteKubeCluster_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.delete_kube_cluster", Mode: AuditChange, On: named,
	},
	adminv1.Admin_CreateEntry_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator,
		Action: "admin.create_entry", Mode: AuditChange, On: entrySubjects, With: entryDetails, After: createdEntry,
	},
	adminv1.Admin_UpdateEntry_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator,
		Action: "admin.update_entry", Mode: AuditChange, On: entrySubjects, With: entryDetails,
	},
	adminv1.Admin_DeleteEntry_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator,
		Action: "admin.delete_entry", Mode: AuditChange, On: named,
	},
	adminv1.Admin_GetEntry_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.get_entry", Mode: AuditRead, On: named,
	},
	adminv1.Admin_ListEntries_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_entries", Mode: AuditRead,
	},
	adminv1.Admin_ListAgents_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_agents", Mode: AuditRead,
	},
	adminv1.Admin_GetAgent_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.get_agent", Mode: AuditRead, On: named,
	},
	adminv1.Admin_BanAgent_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOnCall,
		Action: "admin.ban_agent", Mode: AuditChange, On: named,
	},
	// Ending a ban needs a higher role: see Policy.RoleFor.
	adminv1.Admin_EvictAgent_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOnCall,
		Action: "admin.evict_agent", Mode: AuditChange, On: named, With: evictDetails,
	},
	adminv1.Admin_GetBundle_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.get_bundle", Mode: AuditRead,
	},
	adminv1.Admin_Status_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmIfPossible,
		Action: "admin.status", Mode: AuditBestEffort,
	},
	adminv1.Admin_ClusterStatus_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmIfPossible,
		Action: "admin.cluster_status", Mode: AuditBestEffort,
	},
	adminv1.Admin_RemoveMember_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.remove_member", Mode: AuditChange, On: named,
	},
	adminv1.Upgrades_FinishUpgrade_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.finish_upgrade", Mode: AuditChange, Of: "cluster",
	},
	adminv1.Admin_TransferLeader_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOnCall,
		Action: "admin.transfer_leader", Mode: AuditChange, Of: "leadership", On: named,
	},
	adminv1.Admin_ListAuthorities_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_authorities", Mode: AuditRead,
	},
	adminv1.Admin_SealStatus_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.seal_status", Mode: AuditBestEffort,
	},
	adminv1.Admin_RotateSeal_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.rotate_seal", Mode: AuditChange, Of: "seal",
	},
	adminv1.Admin_RewrapSeal_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.rewrap_seal", Mode: AuditChange, Of: "seal",
	},
	adminv1.Admin_DropSeal_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.drop_seal", Mode: AuditChange, Of: "seal",
	},
	adminv1.Admin_SaveBackup_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.save_backup", Mode: AuditChange, Of: "backup", AnyLevel: true,
	},
	adminv1.BackupReceipts_ConfirmBackup_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.confirm_backup", Mode: AuditChange, Of: "backup", AnyLevel: true,
	},
	adminv1.BackupKeys_GetBackupKey_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.get_backup_key", Mode: AuditRead, Of: "backup",
	},
	adminv1.BackupKeys_SetBackupKey_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.set_backup_key", Mode: AuditChange, Of: "backup",
	},
	adminv1.BackupKeys_SaveBackupWithKey_FullMethodName: { // the handler refuses a remote admin
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.save_backup_with_key", Mode: AuditChange, Of: "backup", AnyLevel: true,
	},
	// An auditor needs no right to change anything.
	adminv1.Admin_QueryAudit_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.query_audit", Mode: AuditBestEffort,
	},
	adminv1.Audit_QueryCluster_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.query_audit", Mode: AuditBestEffort,
	},
	// The asking member records the admin's call.
	memberv1.AuditLog_ReadLog_FullMethodName: {
		By:     Member,
		Action: "member.read_log", Mode: AuditByHandler, Streams: true,
	},

	adminv1.Intentions_CreateIntention_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator,
		Action: "admin.create_intention", Mode: AuditChange, On: intentionSubjects, With: putIntentionDetails,
	},
	adminv1.Intentions_UpdateIntention_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.update_intention", Mode: AuditChange, On: intentionSubjects, With: putIntentionDetails,
	},
	adminv1.Intentions_DeleteIntention_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator,
		Action: "admin.delete_intention", Mode: AuditChange, Deletes: true, On: intentionSubjects,
	},
	adminv1.Intentions_PreviewIntention_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmUnlessStale,
		Action: "admin.preview_intention", Mode: AuditRead, On: intentionSubjects, With: putIntentionDetails,
	},
	adminv1.Intentions_GetIntention_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.get_intention", Mode: AuditRead, On: intentionSubjects,
	},
	adminv1.Intentions_ListIntentions_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_intentions", Mode: AuditRead, On: intentionSubjects,
	},
	adminv1.Intentions_IntentionStatus_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.intention_status", Mode: AuditRead,
	},
	adminv1.Intentions_ExplainIntention_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.explain_intention", Mode: AuditRead, On: intentionSubjects,
	},
	// It reveals what the audit log holds, so it needs the role of QueryAudit.
	adminv1.Intentions_ListTraffic_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.list_traffic", Mode: AuditBestEffort,
	},

	// Its answer comes from Kubernetes, so it needs no leader.
	adminv1.Mesh_ListMesh_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.list_mesh", Mode: AuditRead,
	},

	// A preview reveals as much as the change does, so it needs the same role.
	adminv1.Preview_CreateEntry_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmUnlessStale,
		Action: "admin.preview_entry", Mode: AuditRead, On: entrySubjects, With: entryDetails,
	},
	adminv1.Preview_UpdateEntry_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmUnlessStale,
		Action: "admin.preview_entry", Mode: AuditRead, On: entrySubjects, With: entryDetails,
	},
	adminv1.Preview_ChangeIntentions_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmUnlessStale,
		Action: "admin.preview_intention", Mode: AuditRead,
	},
	adminv1.Preview_SetSecretPolicy_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmUnlessStale,
		Action: "admin.preview", Mode: AuditRead, On: secretPolicySubjects, With: SecretPolicyDetails,
	},
	adminv1.Preview_DeleteSecretPolicy_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmUnlessStale,
		Action: "admin.preview", Mode: AuditRead, On: secretPolicySubjects,
	},
	adminv1.Preview_AddKubeCluster_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmUnlessStale,
		Action: "admin.preview_kube_cluster", Mode: AuditRead, On: kubeSubject, With: kubeDetails,
	},
	adminv1.Preview_DeleteEntry_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmUnlessStale,
		Action: "admin.preview", Mode: AuditRead, On: named,
	},
	adminv1.Preview_DeleteKubeCluster_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmUnlessStale,
		Action: "admin.preview", Mode: AuditRead, On: named,
	},
	adminv1.Preview_BanAgent_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOnCall, Leader: confirmUnlessStale,
		Action: "admin.preview", Mode: AuditRead, On: named,
	},
	adminv1.Preview_EvictAgent_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOnCall, Leader: confirmUnlessStale,
		Action: "admin.preview", Mode: AuditRead, On: named,
	},
	adminv1.Preview_RemoveMember_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmUnlessStale,
		Action: "admin.preview", Mode: AuditRead, On: named,
	},
	adminv1.Preview_RotateSeal_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmUnlessStale,
		Action: "admin.preview", Mode: AuditRead, Of: "seal",
	},
	adminv1.Preview_DropSeal_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmUnlessStale,
		Action: "admin.preview", Mode: AuditRead, Of: "seal",
	},

	adminv1.Checkup_Examine_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmIfPossible,
		Action: "admin.examine", Mode: AuditBestEffort,
	},
	adminv1.Checkup_Clock_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.clock", Mode: AuditBestEffort,
	},

	// The confirmed time decides what has expired.
	adminv1.Timekeeping_ConfirmTime_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.confirm_time", Mode: AuditChange, Of: "clock", With: dateDetails,
	},

	// The SVID gets the power of the entries that this member knows.
	adminv1.Mint_MintX509_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmIfPossible,
		Action: audit.MintX509, Mode: AuditByHandler, On: askedID,
	},
	adminv1.Mint_MintJWT_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator,
		Action: audit.MintJWT, Mode: AuditByHandler, On: askedID,
	},

	adminv1.Trust_Rotate_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, doors: evenIfTainted(),
		Action: "admin.rotate", Mode: AuditChange, On: kindOn, With: rotateDetails,
	},
	adminv1.Trust_GetRotation_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.get_rotation", Mode: AuditRead, On: kindOn,
	},
	adminv1.Trust_WatchRotation_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.watch_rotation", Mode: AuditRead,
	},
	adminv1.Trust_ChangeRotation_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, doors: evenIfTainted(),
		Action: "admin.change_rotation", Mode: AuditChange, On: kindOn, With: rotateDetails,
	},
	adminv1.Trust_AllowRoot_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.allow_root", Mode: AuditChange, With: rotateDetails,
		On: func(req any) []string { return []string{req.(*adminv1.AllowRootRequest).Pin} },
	},
	adminv1.Trust_Rollback_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.rollback_rotation", Mode: AuditChange, On: kindOn, With: rotateDetails,
	},
	adminv1.Trust_PrepareAuthority_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.prepare_authority", Mode: AuditChange, On: kindOn, With: rotateDetails,
	},
	adminv1.Trust_ActivateAuthority_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.activate_authority", Mode: AuditChange, On: kindOn, With: rotateDetails,
	},
	adminv1.Trust_TaintAuthority_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.taint_authority", Mode: AuditChange, On: kindOn, With: rotateDetails,
	},
	adminv1.Trust_RevokeAuthority_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, doors: evenIfTainted(),
		Action: "admin.revoke_authority", Mode: AuditChange, On: kindOn, With: rotateDetails,
	},

	adminv1.Federation_CreateFederation_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.create_federation", Mode: AuditChange, On: federationSubject, With: federationDetails,
	},
	adminv1.Federation_UpdateFederation_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.update_federation", Mode: AuditChange, On: federationSubject, With: federationDetails,
	},
	adminv1.Federation_DeleteFederation_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.delete_federation", Mode: AuditChange, On: federationSubject, With: deleteFederationDetails,
	},
	adminv1.Federation_ListFederations_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_federations", Mode: AuditRead,
	},
	adminv1.Federation_GetFederation_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.get_federation", Mode: AuditRead, On: named,
	},
	adminv1.Federation_RefreshFederation_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOnCall, Leader: confirmAlways,
		Action: "admin.refresh_federation", Mode: AuditChange, On: named,
	},
	adminv1.Federation_DescribeEndpoint_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.describe_endpoint", Mode: AuditRead,
	},

	"/grpc.health.v1.Health/Check": {
		By: anyone | Remote, Role: identity.AdminReader,
		doors:  map[Kind]authn.Door{Workload: authn.Open, Member: authn.Open},
		Action: audit.Call, Mode: AuditNever,
	},
	"/grpc.health.v1.Health/List": {
		By: Local | Remote, Role: identity.AdminReader,
		Action: audit.Call, Mode: AuditNever,
	},
	"/grpc.health.v1.Health/Watch": {
		By: Local | Agent | Guest | Remote, Role: identity.AdminReader, // a sidecar is a guest
		Action: audit.Call, Mode: AuditNever,
	},
	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo": {
		By: Local | Remote, Role: identity.AdminReader,
		Action: audit.Call, Mode: AuditNever,
	},
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": {
		By: Local | Remote, Role: identity.AdminReader,
		Action: audit.Call, Mode: AuditNever,
	},
}
