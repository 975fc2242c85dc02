package member

import (
	"context"

	"google.golang.org/grpc"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
)

// askReport asks the given member which bundle its agents have.
func (m *member) askReport(
	ctx context.Context, from identity.Member, req *memberv1.ReportRequest,
) (grpc.ServerStreamingClient[memberv1.ReportResponse], func(), error) {
	dial := m.dialMember // a rotation must get past a member with a slow link
	if _, callerWaits := grpc.Method(ctx); callerWaits {
		dial = m.dialForQuestion
	}
	conn, err := dial(ctx, from)
	if err != nil {
		return nil, nil, err
	}
	stream, err := memberv1.NewMemberClient(conn).Report(ctx, req)
	if err != nil {
		conn.Close()
		return nil, nil, err
	}
	return stream, func() { conn.Close() }, nil
}
