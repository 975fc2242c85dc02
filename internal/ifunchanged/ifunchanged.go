// Package ifunchanged lets a caller of AddKubeCluster require that the stored registration still has the request's
// revision. The caller must ask for that, because released clients may send an outdated revision and expect success.
package ifunchanged

import (
	"context"

	"google.golang.org/grpc/metadata"
)

const header = "countersign-if-unchanged"

// Require returns the context for such a call. A member of release 0.5.0 or earlier ignores the requirement.
func Require(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, header, "true")
}

// Required reports whether the caller has used Require.
func Required(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, header)) > 0
}
