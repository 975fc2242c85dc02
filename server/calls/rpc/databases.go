package rpc

import (
	"slices"
	"strconv"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

// databaseCalls are the rows of the Databases service. Whoever adds a database chooses the server that the workloads of
// database/NAME talk to, and the rights that a policy's name stands for. So that takes the role security.
var databaseCalls = map[string]Row{
	adminv1.Databases_AddDatabase_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.add_database", Mode: AuditChange, On: databaseSubject, With: addDatabaseDetails,
	},
	adminv1.Databases_ListDatabases_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_databases", Mode: AuditRead,
	},
	adminv1.Databases_RotateDatabase_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.rotate_database", Mode: AuditChange, On: databaseSubject,
	},
	adminv1.Databases_ResumeDatabase_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.resume_database", Mode: AuditChange, On: databaseSubject,
		With: func(req any) audit.Details {
			end := req.(*adminv1.DatabaseRequest).EndUnknown
			return audit.Details{{Key: "end_unknown", Value: strconv.FormatBool(end)}}
		},
	},
	adminv1.Databases_DeleteDatabase_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.delete_database", Mode: AuditChange, On: databaseSubject,
		With: func(req any) audit.Details {
			abandon := req.(*adminv1.DeleteDatabaseRequest).Abandon
			return audit.Details{{Key: "abandon", Value: strconv.FormatBool(abandon)}}
		},
	},
	adminv1.Databases_ListLeases_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_leases", Mode: AuditRead, On: databaseSubject,
	},
}

func databaseSubject(req any) []string {
	if r, ok := req.(*adminv1.AddDatabaseRequest); ok {
		req = r.GetDatabase()
	}
	return []string{"database/" + req.(interface{ GetName() string }).GetName()}
}

// addDatabaseDetails omits a malformed address, which may be a URL with a password.
func addDatabaseDetails(req any) audit.Details {
	r := req.(*adminv1.AddDatabaseRequest)
	d := r.GetDatabase()
	address := d.GetAddress()
	if strings.ContainsAny(address, "@/= ") {
		address = "(malformed)"
	}
	details := audit.Details{
		{Key: "engine", Value: d.GetEngine()}, {Key: "address", Value: address},
		{Key: "database", Value: d.GetDatabase()}, {Key: "user", Value: d.GetUser()},
		{Key: "group", Value: d.GetGroup()},
		{Key: "tls", Value: strconv.FormatBool(!d.GetNoTls())}, {Key: "replace", Value: strconv.FormatBool(r.Replace)},
	}
	if len(r.Update) == 0 {
		return details
	}
	details = slices.DeleteFunc(details, func(d audit.Detail) bool {
		return !slices.Contains(r.Update, d.Key) && !slices.Contains(r.Update, "no_"+d.Key)
	})
	return append(details, audit.Detail{Key: "update", Value: strings.Join(r.Update, ",")})
}
