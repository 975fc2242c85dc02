package server

import (
	adminv1 "countersign.io/countersign/api/admin/v1"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

// row holds everything that the interceptors need to know about one method.
type row struct {
	by     kind               // who may call
	role   identity.AdminRole // the least role of a remote admin; demandOf raises it for some messages
	leader confirmation
	limit  limitClass

	action  audit.Action
	mode    auditMode
	streams bool // the stream lasts while all is well, so its failure is not recorded

	// These copy from the messages field by field, so that a new field never reaches the audit log by accident.
	on    func(req any) []string      // the objects of the call
	with  func(req any) audit.Details // its other arguments; never a token, a key set or credentials
	after func(resp any) []string     // the objects that the call created
}

// confirmation says whether the leader must confirm, before the handler runs, that this member has every acknowledged
// write. The zero value asks nobody. A remote admin's change is always confirmed as well: see demand.
type confirmation uint8

const (
	confirmUnlessStale confirmation = iota + 1 // a linearizable read, unless the caller sets MetadataStale
	confirmAlways                              // the handler reads the state before it writes
	confirmIfPossible                          // the handler also answers without a leader, and says so
)

// limitClass says which of the Limits a call counts against. Calls on the admin socket count against none.
type limitClass uint8

const (
	// byCaller counts a remote admin by its ID, an agent by the SVIDs that it asks for, and all others by address.
	byCaller limitClass = iota
	// asStranger counts every caller by address and ignores its certificate, because the message holds the proof.
	asStranger
)

// calls has one row for each method. Nobody may call a method without a row. docs/ADMIN.md explains the roles.
var calls = map[string]row{
	workloadv1.Workload_IssueX509_FullMethodName: {
		by:     agent | guest,
		action: audit.IssueX509, mode: auditWalk,
	},
	workloadv1.Workload_IssueJWT_FullMethodName: {
		by:     agent | guest,
		action: audit.IssueJWT, mode: auditWalk,
	},

	nodev1.Node_Attest_FullMethodName: {
		by: anyone, limit: asStranger,
		action: audit.AttestNode, mode: auditWalk,
	},
	nodev1.Node_Renew_FullMethodName: {
		by:     agent,
		action: audit.RenewAgent, mode: auditWalk,
	},
	nodev1.Node_Sync_FullMethodName: {
		by:     agent,
		action: audit.SyncAgent, mode: auditWalk, streams: true,
	},
	// The caller is one pod, which shows its own token.
	nodev1.Node_Follow_FullMethodName: {
		by:     guest,
		action: audit.FollowPod, mode: auditWalk, streams: true,
	},

	memberv1.Member_Join_FullMethodName: {
		by: anyone, limit: asStranger,
		action: audit.JoinMember, mode: auditWalk, on: joinSubject,
	},
	// It decides nothing, so only refusals are recorded. Handlers for members also call currentMember.
	memberv1.Member_Report_FullMethodName: {
		by:     member,
		action: audit.ReportUses, mode: auditWalk,
	},
	memberv1.Member_Keyring_FullMethodName: {
		by:     member,
		action: audit.GiveKeyring, mode: auditWalk,
	},

	memberv1.Refreshing_State_FullMethodName: {
		by:     member,
		action: "member.refresh_state", mode: auditRead,
	},
	memberv1.Refreshing_Refresh_FullMethodName: {
		by:     member,
		action: "member.refresh_federation", mode: auditRead, on: federationSubject,
	},

	// The handlers also require a downstream entry.
	downstreamv1.Downstream_Sign_FullMethodName: {
		by:     workload,
		action: audit.IssueDownstream, mode: auditWalk,
	},
	downstreamv1.Downstream_Sync_FullMethodName: {
		by:     workload,
		action: audit.PublishKeys, mode: auditWalk, streams: true,
	},

	// A member's token needs a higher role: see demandOf. The handler adds the token's ID to the record.
	adminv1.Admin_CreateToken_FullMethodName: {
		by: local | remote, role: identity.AdminOperator, leader: confirmAlways,
		action: "admin.create_token", mode: auditChange, with: tokenDetails,
	},
	// Members believe what the kube cluster's key signs, also about the pods of admins.
	adminv1.Admin_AddKubeCluster_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity, leader: confirmAlways,
		action: "admin.add_kube_cluster", mode: auditChange, on: kubeSubject, with: kubeDetails,
	},
	adminv1.Admin_ListKubeClusters_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmUnlessStale,
		action: "admin.list_kube_clusters", mode: auditRead,
	},
	adminv1.Admin_DeleteKubeCluster_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity,
		action: "admin.delete_kube_cluster", mode: auditChange, on: named,
	},
	adminv1.Admin_CreateEntry_FullMethodName: {
		by: local | remote, role: identity.AdminOperator,
		action: "admin.create_entry", mode: auditChange, on: entrySubjects, with: entryDetails, after: createdEntry,
	},
	adminv1.Admin_UpdateEntry_FullMethodName: {
		by: local | remote, role: identity.AdminOperator,
		action: "admin.update_entry", mode: auditChange, on: entrySubjects, with: entryDetails,
	},
	adminv1.Admin_DeleteEntry_FullMethodName: {
		by: local | remote, role: identity.AdminOperator,
		action: "admin.delete_entry", mode: auditChange, on: named,
	},
	adminv1.Admin_GetEntry_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmUnlessStale,
		action: "admin.get_entry", mode: auditRead, on: named,
	},
	adminv1.Admin_ListEntries_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmUnlessStale,
		action: "admin.list_entries", mode: auditRead,
	},
	adminv1.Admin_ListAgents_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmUnlessStale,
		action: "admin.list_agents", mode: auditRead,
	},
	adminv1.Admin_GetAgent_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmUnlessStale,
		action: "admin.get_agent", mode: auditRead, on: named,
	},
	adminv1.Admin_BanAgent_FullMethodName: {
		by: local | remote, role: identity.AdminOperator,
		action: "admin.ban_agent", mode: auditChange, on: named,
	},
	adminv1.Admin_EvictAgent_FullMethodName: {
		by: local | remote, role: identity.AdminOperator,
		action: "admin.evict_agent", mode: auditChange, on: named,
	},
	adminv1.Admin_GetBundle_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmUnlessStale,
		action: "admin.get_bundle", mode: auditRead,
	},
	adminv1.Admin_Status_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmIfPossible,
		action: "admin.status", mode: auditRescue,
	},
	adminv1.Admin_ClusterStatus_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmIfPossible,
		action: "admin.cluster_status", mode: auditRescue,
	},
	adminv1.Admin_RemoveMember_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity,
		action: "admin.remove_member", mode: auditChange, on: named,
	},
	adminv1.Admin_TransferLeader_FullMethodName: {
		by: local | remote, role: identity.AdminOperator,
		action: "admin.transfer_leader", mode: auditChange, on: named,
	},
	adminv1.Admin_ListAuthorities_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmUnlessStale,
		action: "admin.list_authorities", mode: auditRead,
	},
	adminv1.Admin_SealStatus_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmUnlessStale,
		action: "admin.seal_status", mode: auditRescue,
	},
	adminv1.Admin_RotateSeal_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity,
		action: "admin.rotate_seal", mode: auditChange,
	},
	adminv1.Admin_RewrapSeal_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity,
		action: "admin.rewrap_seal", mode: auditChange,
	},
	adminv1.Admin_DropSeal_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity, leader: confirmAlways,
		action: "admin.drop_seal", mode: auditChange,
	},
	adminv1.Admin_SaveBackup_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity,
		action: "admin.save_backup", mode: auditChange,
	},
	// An auditor needs no right to change anything.
	adminv1.Admin_QueryAudit_FullMethodName: {
		by: local | remote, role: identity.AdminReader,
		action: "admin.query_audit", mode: auditRescue,
	},

	// A preview reveals as much as the change does, so it needs the same role.
	adminv1.Preview_CreateEntry_FullMethodName: {
		by: local | remote, role: identity.AdminOperator, leader: confirmUnlessStale,
		action: "admin.preview_entry", mode: auditRead, on: entrySubjects, with: entryDetails,
	},
	adminv1.Preview_UpdateEntry_FullMethodName: {
		by: local | remote, role: identity.AdminOperator, leader: confirmUnlessStale,
		action: "admin.preview_entry", mode: auditRead, on: entrySubjects, with: entryDetails,
	},
	adminv1.Preview_AddKubeCluster_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity, leader: confirmUnlessStale,
		action: "admin.preview_kube_cluster", mode: auditRead, on: kubeSubject, with: kubeDetails,
	},
	adminv1.Preview_DeleteEntry_FullMethodName: {
		by: local | remote, role: identity.AdminOperator, leader: confirmUnlessStale,
		action: "admin.preview", mode: auditRead, on: named,
	},
	adminv1.Preview_DeleteKubeCluster_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity, leader: confirmUnlessStale,
		action: "admin.preview", mode: auditRead, on: named,
	},
	adminv1.Preview_BanAgent_FullMethodName: {
		by: local | remote, role: identity.AdminOperator, leader: confirmUnlessStale,
		action: "admin.preview", mode: auditRead, on: named,
	},
	adminv1.Preview_EvictAgent_FullMethodName: {
		by: local | remote, role: identity.AdminOperator, leader: confirmUnlessStale,
		action: "admin.preview", mode: auditRead, on: named,
	},
	adminv1.Preview_RemoveMember_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity, leader: confirmUnlessStale,
		action: "admin.preview", mode: auditRead, on: named,
	},
	adminv1.Preview_RotateSeal_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity, leader: confirmUnlessStale,
		action: "admin.preview", mode: auditRead,
	},
	adminv1.Preview_DropSeal_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity, leader: confirmUnlessStale,
		action: "admin.preview", mode: auditRead,
	},

	adminv1.Checkup_Examine_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmIfPossible,
		action: "admin.examine", mode: auditRescue,
	},
	adminv1.Checkup_Clock_FullMethodName: {
		by: local | remote, role: identity.AdminReader,
		action: "admin.clock", mode: auditRescue,
	},

	// The confirmed time decides what has expired.
	adminv1.Timekeeping_ConfirmTime_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity,
		action: "admin.confirm_time", mode: auditChange, with: dateDetails,
	},

	adminv1.Mint_MintX509_FullMethodName: {
		by: local | remote, role: identity.AdminOperator,
		action: audit.MintX509, mode: auditWalk, on: mintX509Subject,
	},
	adminv1.Mint_MintJWT_FullMethodName: {
		by: local | remote, role: identity.AdminOperator,
		action: audit.MintJWT, mode: auditWalk, on: mintJWTSubject,
	},

	adminv1.Trust_Rotate_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity,
		action: "admin.rotate", mode: auditChange, on: kindOn, with: rotateDetails,
	},
	adminv1.Trust_GetRotation_FullMethodName: {
		by: local | remote, role: identity.AdminReader,
		action: "admin.get_rotation", mode: auditRead,
	},
	adminv1.Trust_WatchRotation_FullMethodName: {
		by: local | remote, role: identity.AdminReader,
		action: "admin.watch_rotation", mode: auditRead,
	},
	adminv1.Trust_ChangeRotation_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity,
		action: "admin.change_rotation", mode: auditChange, on: kindOn, with: rotateDetails,
	},
	adminv1.Trust_Rollback_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity,
		action: "admin.rollback_rotation", mode: auditChange, on: kindOn, with: rotateDetails,
	},
	adminv1.Trust_PrepareAuthority_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity,
		action: "admin.prepare_authority", mode: auditChange, on: kindOn, with: rotateDetails,
	},
	adminv1.Trust_ActivateAuthority_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity,
		action: "admin.activate_authority", mode: auditChange, on: kindOn, with: rotateDetails,
	},
	adminv1.Trust_TaintAuthority_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity,
		action: "admin.taint_authority", mode: auditChange, on: kindOn, with: rotateDetails,
	},
	adminv1.Trust_RevokeAuthority_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity,
		action: "admin.revoke_authority", mode: auditChange, on: kindOn, with: rotateDetails,
	},

	adminv1.Federation_CreateFederation_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity, leader: confirmAlways,
		action: "admin.create_federation", mode: auditChange, on: federationSubject, with: federationDetails,
	},
	adminv1.Federation_UpdateFederation_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity, leader: confirmAlways,
		action: "admin.update_federation", mode: auditChange, on: federationSubject, with: federationDetails,
	},
	adminv1.Federation_DeleteFederation_FullMethodName: {
		by: local | remote, role: identity.AdminSecurity, leader: confirmAlways,
		action: "admin.delete_federation", mode: auditChange, on: federationSubject, with: deleteFederationDetails,
	},
	adminv1.Federation_ListFederations_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmUnlessStale,
		action: "admin.list_federations", mode: auditRead,
	},
	adminv1.Federation_GetFederation_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmUnlessStale,
		action: "admin.get_federation", mode: auditRead, on: named,
	},
	adminv1.Federation_RefreshFederation_FullMethodName: {
		by: local | remote, role: identity.AdminOperator, leader: confirmAlways,
		action: "admin.refresh_federation", mode: auditChange, on: named,
	},
	adminv1.Federation_DescribeEndpoint_FullMethodName: {
		by: local | remote, role: identity.AdminReader, leader: confirmUnlessStale,
		action: "admin.describe_endpoint", mode: auditRead,
	},

	"/grpc.health.v1.Health/Check": {
		by: anyone | remote, role: identity.AdminReader,
		action: audit.Call, mode: auditNever,
	},
	"/grpc.health.v1.Health/List": {
		by: local | remote, role: identity.AdminReader,
		action: audit.Call, mode: auditNever,
	},
	"/grpc.health.v1.Health/Watch": {
		by: local | agent | remote, role: identity.AdminReader,
		action: audit.Call, mode: auditNever,
	},
	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo": {
		by: local | remote, role: identity.AdminReader,
		action: audit.Call, mode: auditNever,
	},
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": {
		by: local | remote, role: identity.AdminReader,
		action: audit.Call, mode: auditNever,
	},
}
