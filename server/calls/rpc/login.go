package rpc

import (
	"strconv"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

// loginCalls holds the rows for people's logins and their role bindings.
var loginCalls = map[string]Row{
	// It decides nothing, so only refusals are recorded.
	adminv1.Login_DescribeLogin_FullMethodName: {
		By:     Guest,
		Action: audit.IssuePerson, Mode: AuditByHandler,
	},
	adminv1.Login_LogIn_FullMethodName: {
		By:     Guest,
		Action: audit.IssuePerson, Mode: AuditByHandler,
	},

	adminv1.Roles_PutRoleBinding_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.put_role_binding", Mode: AuditChange, With: roleBindingDetails,
		On: func(req any) []string { return secretSubject(req.(*adminv1.PutRoleBindingRequest).GetBinding()) },
	},
	adminv1.Roles_ListRoleBindings_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_role_bindings", Mode: AuditRead,
	},
	adminv1.Roles_DeleteRoleBinding_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.delete_role_binding", Mode: AuditChange, On: secretSubject,
	},
	adminv1.Roles_WhoAmI_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmIfPossible,
		Action: "admin.whoami", Mode: AuditBestEffort,
	},
}

// scopeCalls holds the rows for the scopes themselves.
var scopeCalls = map[string]Row{
	adminv1.Scopes_CreateScope_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.create_scope", Mode: AuditChange, On: scopeSubjects, With: scopeDetails,
	},
	adminv1.Scopes_UpdateScope_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.update_scope", Mode: AuditChange, On: scopeSubjects, With: scopeDetails,
	},
	adminv1.Scopes_DeleteScope_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.delete_scope", Mode: AuditChange, On: secretSubject,
	},
	adminv1.Scopes_GetScope_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.get_scope", Mode: AuditRead, On: secretSubject,
	},
	adminv1.Scopes_ListScopes_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_scopes", Mode: AuditRead,
	},
}

func scopeSubjects(req any) []string {
	s := req.(*adminv1.Scope)
	subjects := secretSubject(s)
	for _, id := range s.Ids[:min(len(s.Ids), MaxIdentities)] {
		subjects = append(subjects, ShortText(pattern(id)))
	}
	return subjects
}

func scopeDetails(req any) audit.Details {
	s := req.(*adminv1.Scope)
	return audit.Details{
		{Key: "ids", Value: strings.Join(s.Ids, " ")}, {Key: "selectors", Value: strings.Join(s.Selectors, " ")},
		{Key: "secrets", Value: strings.Join(s.Secrets, " ")}, {Key: "dns_names", Value: strings.Join(s.DnsNames, " ")},
		{Key: "managed_by", Value: ShortText(s.ManagedBy)},
	}
}

func roleBindingDetails(req any) audit.Details {
	r := req.(*adminv1.PutRoleBindingRequest)
	b := r.GetBinding()
	d := audit.Details{
		{Key: "provider", Value: ShortText(b.GetProvider())}, {Key: "group", Value: ShortText(b.GetGroup())},
		{Key: "role", Value: ShortText(b.GetRole())}, {Key: "managed_by", Value: ShortText(b.GetManagedBy())},
		{Key: "replace", Value: strconv.FormatBool(r.Replace)},
	}
	if b.GetDomain() != "" {
		d = append(d, audit.Detail{Key: "domain", Value: ShortText(b.Domain)})
	}
	if b.GetEmail() != "" {
		d = append(d, audit.Detail{Key: "email", Value: ShortText(b.Email)})
	}
	return d
}
