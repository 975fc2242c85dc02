package callmeta

import (
	"context"

	"google.golang.org/grpc/metadata"
)

// This file lets a caller of AddKubeCluster require that the stored registration still has the request's
// revision. The caller must ask for that, because released clients may send an outdated revision and expect success.

const unchangedHeader = "countersign-if-unchanged"

// IfUnchanged returns the context for such a call.
func IfUnchanged(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, unchangedHeader, "true")
}

// WantsUnchanged reports whether the caller has used IfUnchanged.
func WantsUnchanged(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, unchangedHeader)) > 0
}
