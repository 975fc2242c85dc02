package rpc

import (
	"strconv"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

// migrationCalls holds the rows for the migration from SPIRE.
var migrationCalls = map[string]Row{
	// Every workload then trusts whatever that server signs.
	adminv1.Migrations_StartMigration_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.start_migration", Mode: AuditChange, With: startMigrationDetails, Of: "spire",
	},
	adminv1.Migrations_GetMigration_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.get_migration", Mode: AuditRead,
	},
	adminv1.Migrations_FinishMigration_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.finish_migration", Mode: AuditChange, With: endMigrationDetails, Of: "spire",
	},
	adminv1.Migrations_AbortMigration_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.abort_migration", Mode: AuditChange, With: endMigrationDetails, Of: "spire",
	},
}

func startMigrationDetails(req any) audit.Details {
	r := req.(*adminv1.StartMigrationRequest)
	d := audit.Details{
		{Key: "address", Value: identity.RedactURL(r.Address)}, {Key: "dry_run", Value: strconv.FormatBool(r.DryRun)},
	}
	if r.SyncTime != nil {
		d = append(d, audit.Detail{Key: "sync_time", Value: r.SyncTime.AsDuration().String()})
	}
	if r.LongestTtl != nil {
		d = append(d, audit.Detail{Key: "longest_ttl", Value: r.LongestTtl.AsDuration().String()})
	}
	if len(r.AdminIds) > 0 {
		d = append(d, audit.Detail{Key: "admin_ids", Value: strings.Join(r.AdminIds, " ")})
	}
	return d
}

func endMigrationDetails(req any) audit.Details {
	r := req.(*adminv1.EndMigrationRequest)
	return audit.Details{
		{Key: "force", Value: strconv.FormatBool(r.Force)}, {Key: "dry_run", Value: strconv.FormatBool(r.DryRun)},
	}
}
