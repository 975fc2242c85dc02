package callmeta

import (
	"context"

	"google.golang.org/grpc/metadata"
)

// postQuantumHeader says that a downstream cluster can read a bundle with ML-DSA JWT keys. A field of its report would
// come too late, because the upstream cluster sends its first bundle at once.
const postQuantumHeader = "countersign-reads-ml-dsa"

// WithPostQuantum returns a context whose Sync streams get the upstream cluster's ML-DSA JWT keys too.
func WithPostQuantum(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, postQuantumHeader, "true")
}

// ReadsPostQuantum reports whether the caller has used WithPostQuantum.
func ReadsPostQuantum(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, postQuantumHeader)) > 0
}
