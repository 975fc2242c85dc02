package agent

import (
	"context"

	"countersign.io/countersign/internal/telemetry/trace"
)

// DroppedSpans returns how many spans did not reach the collector.
func (a *Agent) DroppedSpans() uint64 { return a.cfg.Tracer.Dropped() }

// batched is a request that waits in a queue.
type batched interface {
	// traced returns the request's span, or nil.
	traced() *trace.Span
}

// traceBatch begins the span of a batch, if any of its requests is traced. A span has only one parent, so the batch
// belongs to the first of them and links to the others.
func traceBatch[R batched](ctx context.Context, batch []R) (context.Context, *trace.Span) {
	var span *trace.Span
	for _, r := range batch {
		switch {
		case r.traced() == nil:
		case span == nil:
			ctx, span = trace.Start(trace.With(ctx, r.traced()), "agent.batch")
		default:
			span.Link(r.traced())
		}
	}
	span.SetInt("countersign.batch.size", len(batch))
	return ctx, span
}

// endBatch ends that span. It tells each traced request where to find its part of the member's work.
func endBatch[R batched](span *trace.Span, batch []R, err error) {
	span.End(err)
	first := true
	for i, r := range batch {
		if r.traced() == nil {
			continue
		}
		if err == nil { // else the request may be sent again, in another place
			r.traced().SetInt("countersign.batch.index", i)
		}
		if !first {
			r.traced().ServedBy(span)
		}
		first = false
	}
}
