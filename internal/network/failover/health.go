package failover

import (
	"context"

	"google.golang.org/grpc"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
)

// CurrentService is the name under which a member's gRPC health service says whether the member is ready and has just
// heard from a leader.
const CurrentService = "countersign.current"

// Check asks a member whether it is current, or for the service "" whether it is ready. Both results are false if it
// does not answer.
func Check(ctx context.Context, conn grpc.ClientConnInterface, service string) (yes, no bool) {
	resp, err := healthv1.NewHealthClient(conn).Check(ctx, &healthv1.HealthCheckRequest{Service: service})
	if err != nil {
		return false, false
	}
	yes = resp.Status == healthv1.HealthCheckResponse_SERVING
	return yes, !yes
}

// Watch tells report whether a member is current, at once and after each change. It returns nil when report returns
// false, and otherwise the error that ends the stream. It does not notice a member that hangs.
func Watch(ctx context.Context, conn grpc.ClientConnInterface, report func(current bool) (more bool)) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := healthv1.NewHealthClient(conn).Watch(ctx, &healthv1.HealthCheckRequest{Service: CurrentService})
	if err != nil {
		return err
	}
	for {
		resp, err := stream.Recv()
		if err != nil || !report(resp.Status == healthv1.HealthCheckResponse_SERVING) {
			return err
		}
	}
}
