package rpc

import (
	"strconv"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

// transitCalls holds the rows for transit keys. A change of a guarded key needs a higher role: see Policy.RoleFor.
var transitCalls = map[string]Row{
	adminv1.Transit_CreateTransitKey_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.create_transit_key", Mode: AuditChange, On: transitSubject,
		With: func(req any) audit.Details {
			return audit.Details{{Key: "type", Value: ShortText(req.(*adminv1.CreateTransitKeyRequest).Type)}}
		},
	},
	adminv1.Transit_ListTransitKeys_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_transit_keys", Mode: AuditRead,
	},
	adminv1.Transit_GetTransitKey_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.get_transit_key", Mode: AuditRead, On: transitSubject,
	},
	adminv1.Transit_RotateTransitKey_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.rotate_transit_key", Mode: AuditChange, On: transitSubject, With: rewrittenDetail,
	},
	adminv1.Transit_UpdateTransitKey_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.update_transit_key", Mode: AuditChange, On: transitSubject,
		With: func(req any) audit.Details {
			minimum := uint64(req.(*adminv1.UpdateTransitKeyRequest).MinVersion)
			return append(audit.Details{{Key: "min_version", Value: strconv.FormatUint(minimum, 10)}},
				rewrittenDetail(req)...)
		},
	},
	adminv1.Transit_DeleteTransitKey_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.delete_transit_key", Mode: AuditChange, On: transitSubject, With: rewrittenDetail,
	},
}

// rewrittenDetail records that an admin has overridden the guard of a key that Kubernetes uses.
func rewrittenDetail(req any) audit.Details {
	if req.(interface{ GetKubernetesRewritten() bool }).GetKubernetesRewritten() {
		return audit.Details{{Key: "kubernetes_rewritten", Value: "true"}}
	}
	return nil
}

// transitSubject names a key as policies and the records of its uses do.
func transitSubject(req any) []string { return []string{"transit/" + secretSubject(req)[0]} }
