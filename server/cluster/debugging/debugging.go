// Package debugging serves countersign debug, and the calls for the log level. It uses neither the replicated state nor
// another service, so it answers when those are stuck.
package debugging

import (
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/server/calls/rpc"
)

// Service implements adminv1.DebugServer.
type Service struct {
	adminv1.UnsafeDebugServer
	Collector *diagnostics.Collector
}

// Capture profiles this member.
func (s Service) Capture(req *adminv1.CaptureRequest, stream grpc.ServerStreamingServer[adminv1.CapturePart]) error {
	ctx := stream.Context()
	return s.Collector.Capture(ctx, req.Duration.AsDuration(), rpc.CallOf(ctx).Name(), func(p diagnostics.Part) error {
		return stream.Send(&adminv1.CapturePart{Name: p.Name, Data: p.Data, Error: p.Error})
	})
}
