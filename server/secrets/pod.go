package secrets

import (
	"context"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/server/rpc"
)

// PodPrincipal takes the issuing walk for a pod's token that came without an agent and outside gRPC. The caller limits
// the rate, and records a refusal.
func (s *Service) PodPrincipal(ctx context.Context, token string) (Principal, error) {
	ctx = rpc.WithCall(ctx, rpc.Call{Caller: rpc.Caller{Kind: rpc.Guest}})
	return s.principalOf(ctx, &workloadv1.Evidence{Token: token}, readCost)
}
