package callmeta

import (
	"context"

	"google.golang.org/grpc/metadata"
)

// inUseHeader asks a preview what workloads use and would lose. A preview does not say so unasked, because that asks
// all members, and several real changes begin with a preview.
const inUseHeader = "countersign-in-use"

// AskInUse returns a context whose previews and diffs say what is in use and would be cut.
func AskInUse(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, inUseHeader, "true")
}

// AsksInUse reports whether the caller has used AskInUse.
func AsksInUse(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, inUseHeader)) > 0
}
