package mesh

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// Members calls a member for a workload. *agent.Agent implements it, and describes the method.
type Members interface {
	Ask(ctx context.Context, attest attestor.Func, since uint64, once bool, extra time.Duration,
		ask func(context.Context, grpc.ClientConnInterface, *workloadv1.Evidence) (uint64, error)) error
}

// CheckPeers passes the question on to a member, which checks the IDs. The agent knows no entries.
func (s *service) CheckPeers(ctx context.Context, req *meshv1.CheckPeersRequest) (*meshv1.CheckPeersResponse, error) {
	if n := len(req.SpiffeIds); n > identity.MaxCheckedPeers {
		return nil, fmt.Errorf("%w: too many SPIFFE IDs in one call (%d, the limit is %d)",
			identity.ErrInvalid, n, identity.MaxCheckedPeers)
	}
	if _, err := s.sockets.Identities(ctx); err != nil {
		return nil, err
	}
	attest, err := s.sockets.Attest(ctx)
	if err != nil {
		return nil, err
	}

	var answer *workloadv1.CheckPeersResponse
	err = s.members.Ask(ctx, attest, 0, false, 0,
		func(ctx context.Context, conn grpc.ClientConnInterface, ev *workloadv1.Evidence) (_ uint64, err error) {
			answer, err = workloadv1.NewWorkloadClient(conn).CheckPeers(ctx,
				&workloadv1.CheckPeersRequest{Evidence: ev, SpiffeIds: req.SpiffeIds})
			return 0, err
		})
	s.sockets.ChargeMemberCall(ctx, false)
	if err != nil {
		return nil, fmt.Errorf("%w: no member has said whether the IDs are still granted: %v",
			identity.ErrUnavailable, err)
	}
	return &meshv1.CheckPeersResponse{Withdrawn: answer.GetWithdrawn()}, s.sockets.BeforeSend(ctx, 0)
}
