package callmeta

import (
	"context"

	"google.golang.org/grpc/metadata"
)

// shouldRunHeader is on a proxy's traffic reports until somebody asks the proxy to stop. If the latest report of a
// proxy that has ended had it, the proxy has crashed, and was not scaled to zero.
const shouldRunHeader = "countersign-should-run"

// SayShouldRun returns a context whose traffic reports say that nobody has asked the proxy to stop.
func SayShouldRun(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, shouldRunHeader, "true")
}

// SaysShouldRun reports whether the caller has used SayShouldRun.
func SaysShouldRun(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, shouldRunHeader)) > 0
}
