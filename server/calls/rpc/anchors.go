package rpc

import (
	"strconv"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

// anchorCalls holds the rows of package anchors.
var anchorCalls = map[string]Row{
	// audit verify must work without a leader, and while the log cannot be written.
	adminv1.Anchors_GetAnchors_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmIfPossible,
		Action: "admin.get_anchors", Mode: AuditBestEffort,
	},
	adminv1.Anchors_AcknowledgeLoss_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.acknowledge_loss", Mode: AuditChange,
		On: func(req any) []string {
			return []string{"audit log " + strconv.FormatUint(req.(*adminv1.AcknowledgeLossRequest).Log, 10)}
		},
		With: func(req any) audit.Details {
			return audit.Details{{Key: "reason", Value: ShortText(req.(*adminv1.AcknowledgeLossRequest).Reason)}}
		},
	},
}
