package member

import (
	"context"

	"google.golang.org/grpc"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/store"
)

// rotating gives the server what it needs to rotate authorities.
func (m *member) rotating(w *store.Writer) server.Rotating {
	return server.Rotating{Rotations: m.store.Rotations, Writes: w, Manual: m.c.CA.Rotation == config.RotationManual}
}

// askReport asks the given member which bundle its agents have.
func (m *member) askReport(
	ctx context.Context, from identity.Member, req *memberv1.ReportRequest,
) (grpc.ServerStreamingClient[memberv1.ReportResponse], func(), error) {
	conn, err := m.dialMember(ctx, from)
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
