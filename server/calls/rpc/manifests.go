package rpc

import (
	"context"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

// manifestCalls holds the rows for configuration as files. Each change in a Diff, Apply or Try also goes by the row of
// its own call: see ScopesOfPart.
var manifestCalls = map[string]Row{
	adminv1.Manifests_Export_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.export", Mode: AuditRead,
	},
	adminv1.Manifests_Diff_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmAlways,
		Action: "admin.diff", Mode: AuditRead, Of: "files",
	},
	adminv1.Manifests_Apply_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.apply", Mode: AuditChange, Of: "files",
	},
	adminv1.Preview_Try_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.preview", Mode: AuditRead, Of: "a change",
	},
}

// RoleOfPart returns the role that a part of the current call would need as a call of its own.
func (s *Server) RoleOfPart(method string, req any) identity.AdminRole {
	more, _ := s.cfg.Policy.RoleFor(method, req)
	return RowOf(method).Role.Higher(more)
}

// EventOfPart returns the record that a part of the current call would have as a call of its own.
func (s *Server) EventOfPart(ctx context.Context, method string, req any) audit.Event {
	part := &callRecord{row: RowOf(method), method: method}
	part.describe(req)
	s.nameObjects(part, req)
	e := s.Event(ctx, part.row.Action, audit.Attempted)
	part.fill(&e)
	return e
}
