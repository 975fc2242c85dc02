package rpc

import (
	"strconv"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

// secretCalls holds the rows for secrets. What a guarded policy covers needs a higher role: see Policy.RoleFor.
var secretCalls = map[string]Row{
	secretv1.Broker_ReadSecret_FullMethodName: {
		By:     Agent | Guest,
		Action: audit.ReadSecret, Mode: AuditByHandler,
		On: func(req any) []string { return secretSubject(req.(*secretv1.ReadSecretRequest).Get) },
	},
	secretv1.Broker_WriteSecret_FullMethodName: {
		By:     Agent | Guest,
		Action: audit.WriteSecret, Mode: AuditByHandler,
		On: func(req any) []string { return secretSubject(req.(*secretv1.WriteSecretRequest).Put) },
	},
	secretv1.Broker_ListSecretNames_FullMethodName: {
		By:     Agent | Guest,
		Action: audit.ListSecrets, Mode: AuditByHandler,
		On: func(req any) []string { return prefixSubject(req.(*secretv1.ListSecretNamesRequest).List) },
	},
	secretv1.Broker_UseTransit_FullMethodName: {
		By:     Agent | Guest,
		Action: audit.UseTransit, Mode: AuditByHandler,
		On: func(req any) []string {
			return []string{"transit/" + ShortText(req.(*secretv1.UseTransitRequest).Transit.GetKey())}
		},
	},
	// It hands out nothing, so only refusals are recorded.
	secretv1.Broker_CheckHeld_FullMethodName: {
		By:     Agent,
		Action: audit.ReadSecret, Mode: AuditByHandler, On: secretSubject,
	},
	// It has no evidence, so a guest would be anybody. It decides nothing, so only refusals are recorded.
	secretv1.Broker_Changes_FullMethodName: {
		By:     Agent,
		Action: "secret.watch", Mode: AuditByHandler, Streams: true,
	},

	// The asking member records an admin's call.
	memberv1.SecretReads_SeenReads_FullMethodName: {
		By:     Member,
		Action: "member.seen_reads", Mode: AuditByHandler,
	},
	memberv1.SecretHolders_ListAgentHoldings_FullMethodName: {
		By:     Member,
		Action: "member.seen_holders", Mode: AuditByHandler,
	},
	memberv1.Copies_ListCopyReports_FullMethodName: {
		By:     Member,
		Action: "member.seen_copies", Mode: AuditByHandler,
	},

	adminv1.Secrets_PutSecret_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.put_secret", Mode: AuditChange, On: secretSubject, With: putSecretDetails,
	},
	adminv1.Secrets_GetSecret_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmUnlessStale,
		Action: audit.ReadSecret, Mode: AuditByHandler, On: secretSubject,
	},
	// Like a workload's read, it goes on without a leader.
	adminv1.SecretSyncs_ReadForSync_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator,
		Action: "admin.read_for_sync", Mode: AuditByHandler, On: secretSubject,
	},
	adminv1.Secrets_ListSecrets_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_secrets", Mode: AuditRead, On: prefixSubject,
	},
	adminv1.Secrets_ShowSecret_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.show_secret", Mode: AuditRead, On: secretSubject,
	},
	adminv1.Secrets_DestroySecret_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator,
		Action: "admin.destroy_secret", Mode: AuditChange, On: secretSubject, With: destroySecretDetails,
	},
	adminv1.Secrets_SetSecretPolicy_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.set_secret_policy", Mode: AuditChange, On: secretPolicySubjects, With: SecretPolicyDetails,
	},
	adminv1.Secrets_DeleteSecretPolicy_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator,
		Action: "admin.delete_secret_policy", Mode: AuditChange, On: secretPolicySubjects,
	},
	adminv1.Secrets_ListSecretPolicies_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_secret_policies", Mode: AuditRead, On: prefixSubject,
	},
	adminv1.Secrets_CheckSecretAccess_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.check_secret_access", Mode: AuditRead,
		On: func(req any) []string {
			ids := req.(*adminv1.CheckSecretAccessRequest).Ids
			return append(secretSubject(req), ids[:min(len(ids), MaxIdentities)]...)
		},
	},
	// It reveals what the audit log holds, so it needs the role of QueryAudit.
	adminv1.Secrets_ListSecretUses_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader,
		Action: "admin.list_secret_uses", Mode: AuditBestEffort, On: secretSubject,
	},
}

func secretSubject(req any) []string {
	return []string{ShortText(req.(interface{ GetName() string }).GetName())}
}

func prefixSubject(req any) []string {
	return []string{ShortText(req.(interface{ GetPrefix() string }).GetPrefix())}
}

func putSecretDetails(req any) (d audit.Details) {
	r := req.(*secretv1.PutRequest)
	if r.TtlSeconds != 0 {
		d = append(d, audit.Detail{Key: "ttl_seconds", Value: strconv.FormatInt(r.TtlSeconds, 10)})
	}
	if r.NoExpiry {
		d = append(d, audit.Detail{Key: "no_expiry", Value: "true"})
	}
	if r.IfVersion != nil {
		d = append(d, audit.Detail{Key: "if_version", Value: strconv.FormatUint(*r.IfVersion, 10)})
	}
	return d
}

func destroySecretDetails(req any) audit.Details {
	if v := req.(*adminv1.DestroySecretRequest).Version; v != 0 {
		return audit.Details{{Key: "version", Value: strconv.FormatUint(v, 10)}}
	}
	return nil
}

func secretPolicySubjects(req any) []string {
	r := req.(*adminv1.SecretPolicy)
	return []string{r.Prefix, pattern(r.Id)}
}

// SecretPolicyDetails describes an *adminv1.SecretPolicy.
func SecretPolicyDetails(policy any) audit.Details {
	p := policy.(*adminv1.SecretPolicy)
	return audit.Details{
		{Key: "can", Value: ShortText(strings.Join(p.Can, " "))}, {Key: "deny", Value: strconv.FormatBool(p.Deny)},
		{Key: "guarded", Value: strconv.FormatBool(p.Guarded)},
	}
}
