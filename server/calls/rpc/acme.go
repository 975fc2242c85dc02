package rpc

import (
	"strconv"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
)

// acmeCalls holds the rows for ACME accounts. They need the roles of entries.
var acmeCalls = map[string]Row{
	adminv1.ACME_CreateACMEAccount_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.create_acme_account", Mode: AuditChange,
		On:   func(req any) []string { return acmeSubjects(req.(*adminv1.CreateACMEAccountRequest).GetAccount()) },
		With: func(req any) audit.Details { return acmeDetails(req.(*adminv1.CreateACMEAccountRequest).GetAccount()) },
	},
	adminv1.ACME_UpdateACMEAccount_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.update_acme_account", Mode: AuditChange, On: acmeSubjects, With: acmeDetails,
	},
	adminv1.ACME_RekeyACMEAccount_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.rekey_acme_account", Mode: AuditChange, On: secretSubject,
		With: func(req any) audit.Details {
			keep := req.(*adminv1.RekeyACMEAccountRequest).KeepClients
			return audit.Details{{Key: "keep_clients", Value: strconv.FormatBool(keep)}}
		},
		After: func(resp any) []string { return []string{resp.(*adminv1.ACMEBinding).GetAccount().GetSpiffeId()} },
	},
	adminv1.ACME_DeleteACMEAccount_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.delete_acme_account", Mode: AuditChange, On: secretSubject,
	},
	adminv1.ACME_RemoveACMEClient_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.remove_acme_client", Mode: AuditChange, On: secretSubject,
		With: func(req any) audit.Details {
			return audit.Details{{Key: "client", Value: ShortText(req.(*adminv1.RemoveACMEClientRequest).Client)}}
		},
	},
	adminv1.ACME_ListACMEAccounts_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_acme_accounts", Mode: AuditRead,
	},
	adminv1.ACME_GetACMEAccount_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.get_acme_account", Mode: AuditRead, On: secretSubject,
	},

	// The member that serves a client's request records what it decides.
	memberv1.ACMEPeers_Forward_FullMethodName: {
		By: Member, Limit: forClients, doors: withoutLeader,
		Action: "member.acme_forward", Mode: AuditByHandler,
	},
	memberv1.ACMEPeers_Redeem_FullMethodName: {
		By: Member, Limit: forClients, doors: withoutLeader,
		Action: "member.acme_redeem", Mode: AuditByHandler,
	},
	memberv1.ACMEPeers_Holdings_FullMethodName: {
		By: Member, doors: withoutLeader,
		Action: "member.acme_holdings", Mode: AuditByHandler,
	},
}

func acmeSubjects(req any) []string {
	a := req.(*adminv1.ACMEAccount)
	return []string{ShortText(a.GetName()), ShortText(a.GetSpiffeId())}
}

func acmeDetails(req any) audit.Details {
	a := req.(*adminv1.ACMEAccount)
	return append(audit.Details{
		{Key: "dns_names", Value: strings.Join(a.GetDnsNames(), " ")},
		{Key: "challenges", Value: strings.Join(a.GetChallenges(), " ")},
		{Key: "ttl", Value: a.GetTtl().AsDuration().String()},
		{Key: "max_clients", Value: strconv.Itoa(int(a.GetMaxClients()))},
		{Key: "managed_by", Value: a.GetManagedBy()},
	}, SubjectDetails(a.GetCommonName(), a.GetIpAddresses())...)
}

// withoutLeader lets ACME clients renew while the cluster has no quorum.
var withoutLeader = map[Kind]authn.Door{Member: authn.MemberAlone}
