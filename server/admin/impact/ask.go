package impact

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
)

const (
	// askTime is how long the members have for one question. A member that is down is given up on sooner.
	askTime = 5 * time.Second
	// messageBytes keeps a question, and each part of an answer, well below gRPC's limit of 4 MiB.
	messageBytes = 1 << 20
)

type (
	usesPart  = memberv1.OwnUsesResponse
	secretUse = memberv1.OwnUsesResponse_Secret
)

// ask calls take with one part of a member's answer at a time, and notes what is missing.
func (a *assessment) ask(ctx context.Context, req *memberv1.OwnUsesRequest, take func(*usesPart)) {
	silent := peers.Question[memberv1.OwnUsesRequest, usesPart]{
		Method: memberv1.InUse_OwnUses_FullMethodName, Handler: a.OwnUses, Limit: askTime,
	}.AskAll(ctx, a.cfg.Self, a.cfg.Cluster, fitted(req), func(member string, part *usesPart) {
		take(part)
		for _, gap := range part.Gaps {
			a.report.addGap("some uses at member " + member + ", because " + rpc.ShortText(gap))
		}
	})
	for _, member := range silent {
		a.report.addGap("the workloads that use member " + member)
	}
}

// fitted replaces a question that is too large for a message by one for all uses of the same kinds. That costs no more
// than the change which has led to it.
func fitted(req *memberv1.OwnUsesRequest) *memberv1.OwnUsesRequest {
	if proto.Size(req) <= messageBytes {
		return req
	}
	if len(req.Workloads) > 0 {
		return &memberv1.OwnUsesRequest{Workloads: []*memberv1.SelectorList{{}}}
	}
	return &memberv1.OwnUsesRequest{Calls: []*names{{}}, Secrets: []*names{{}}}
}

// fetchUses returns the calls and the secrets of all members that a change can reach. They may repeat.
func (a *assessment) fetchUses(ctx context.Context, r *reach) (calls []identity.Traffic, secrets []*secretUse) {
	if len(r.calls)+len(r.secrets) == 0 {
		return nil, nil
	}

	a.ask(ctx, &memberv1.OwnUsesRequest{Calls: r.calls, Secrets: r.secrets}, func(part *usesPart) {
		for _, t := range part.Calls {
			if a.report.seesID(t.From) || a.report.seesID(t.To) {
				calls = append(calls, api.TrafficFromWire(t))
			}
		}
		for _, u := range part.Secrets {
			if a.report.seesID(u.Id) || a.report.seesSecret(u.Name) {
				secrets = append(secrets, u)
			}
		}
	})
	return calls, secrets
}
