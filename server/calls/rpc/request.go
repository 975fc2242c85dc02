package rpc

import (
	"context"

	"countersign.io/countersign/audit"
)

// WithRequest returns a context whose audit records name a request that did not come by gRPC, and its caller.
func WithRequest(ctx context.Context, id string, who audit.Who) context.Context {
	return context.WithValue(ctx, auditKey{}, &callRecord{request: id, who: who})
}
