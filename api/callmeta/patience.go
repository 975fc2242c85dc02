package callmeta

import (
	"context"
	"time"

	"google.golang.org/grpc/metadata"
)

// This file lets an urgent caller say how long a member should wait for the others to accept a connection.
// The list of agents honours any limit, and the status of the cluster the limit zero.

const waitHeader = "countersign-patience"

// WithWaitLimit returns the context for a call that waits at most the limit for a member that is down.
func WithWaitLimit(ctx context.Context, limit time.Duration) context.Context {
	return metadata.AppendToOutgoingContext(ctx, waitHeader, limit.String())
}

// WaitLimit returns the limit of an incoming call. ok is false if there is none, or no valid one.
func WaitLimit(ctx context.Context) (limit time.Duration, ok bool) {
	given := metadata.ValueFromIncomingContext(ctx, waitHeader)
	if len(given) != 1 {
		return 0, false
	}
	limit, err := time.ParseDuration(given[0])
	return limit, err == nil && limit >= 0
}
