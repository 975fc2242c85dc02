package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	adminv1 "countersign.io/countersign/api/admin/v1"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/calls/authn"
)

// revocationCalls holds the rows for revocations.
var revocationCalls = map[string]Row{
	downstreamv1.Revocations_Follow_FullMethodName: {
		By: Workload, doors: map[Kind]authn.Door{Workload: authn.DownstreamSync},
		Action: "downstream.follow_revocations", Mode: AuditByHandler, Streams: true,
	},
	memberv1.Sites_AskSites_FullMethodName: {
		By:     Member,
		Action: "member.ask_sites", Mode: AuditByHandler, Streams: true,
	},
	adminv1.Revocations_CreateRevocation_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOnCall, Leader: confirmAlways,
		Action: "admin.create_revocation", Mode: AuditChange, On: revokedSubject, With: revocationDetails,
	},
	adminv1.Revocations_DeleteRevocation_FullMethodName: {
		By: Local | Remote, Role: identity.AdminOperator, Leader: confirmAlways,
		Action: "admin.delete_revocation", Mode: AuditChange, On: secretSubject,
	},
	adminv1.Revocations_GetRevocation_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.get_revocation", Mode: AuditRead, On: secretSubject,
	},
	adminv1.Revocations_ListRevocations_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_revocations", Mode: AuditRead,
	},
}

func revokedSubject(req any) []string {
	r := req.(*adminv1.CreateRevocationRequest)
	if serial, err := revocation.ParseSerial(r.Serial); err == nil {
		return []string{serial.String()}
	}
	return []string{ShortText(cmp.Or(r.Serial, r.Id, r.Agent, r.Person))}
}

func revocationDetails(req any) (d audit.Details) {
	r := req.(*adminv1.CreateRevocationRequest)
	if r.Reason != "" {
		d = append(d, audit.Detail{Key: "why", Value: ShortText(r.Reason)})
	}
	if r.Block != nil {
		d = append(d, audit.Detail{Key: "block", Value: r.Block.AsDuration().String()})
	}
	if r.Force {
		d = append(d, audit.Detail{Key: "force", Value: "true"})
	}
	return d
}

// CheckNotRevoked refuses a call whose SVID was revoked since its admission. Call it after preparing an SVID: that may
// have the mark of this very revocation, and would let a thief outlast it.
func (s *Server) CheckNotRevoked(ctx context.Context) error {
	door := authn.Agent
	switch CallOf(ctx).Kind {
	case Agent:
	case Remote:
		door = authn.AdminChange
	default:
		return nil
	}
	if _, err := s.Admit(ctx, door); errors.Is(err, revocation.ErrRevoked) {
		// A denial would count against the workload. The next call gets the real refusal.
		return fmt.Errorf("%w: the caller's SVID has just been revoked. Try again with a new SVID",
			identity.ErrUnavailable)
	}
	return nil
}
