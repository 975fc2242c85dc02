package rpc

import (
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

// loggingCalls holds the rows for the log level and for profiles. They ask no leader, because they matter most when
// there is none.
var loggingCalls = map[string]Row{
	// The goroutine profile is how an operator finds out why the audit log is stuck.
	adminv1.Debug_Capture_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Action: "admin.start_debug_capture", Mode: AuditBestEffort,
	},
	adminv1.Logging_GetLogLevel_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Action: "admin.get_log_level", Mode: AuditBestEffort,
	},
	adminv1.Logging_SetLogLevel_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOnCall, Action: "admin.set_log_level", Mode: AuditChange,
		Of: "log level", AnyLevel: true,
		With: func(req any) audit.Details {
			r := req.(*adminv1.SetLogLevelRequest)
			return audit.Details{
				{Key: "level", Value: ShortText(r.Level)}, {Key: "for", Value: r.Duration.AsDuration().String()},
			}
		},
	},
}
