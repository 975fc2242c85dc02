package revocations

import (
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
)

// The actions that give an SVID, and those whose caller knows a secret's value.
var (
	issuances = []audit.Action{
		audit.IssueX509, audit.IssueJWT, audit.IssueWIT, audit.IssuePerson, audit.MintX509, audit.MintJWT,
		audit.AttestNode, audit.RenewAgent,
	}
	deliveries = []audit.Action{
		audit.ReadSecret, audit.RereadSecret, audit.WriteSecret, "admin.put_secret", "admin.read_for_sync",
	}
)

func query(since time.Time, subject string, actions []audit.Action) *adminv1.AuditQuery {
	q := &adminv1.AuditQuery{Since: timestamppb.New(since), Subject: subject, Outcome: string(audit.OK)}
	for _, a := range actions {
		q.Actions = append(q.Actions, string(a))
	}
	return q
}
