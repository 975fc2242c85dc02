package agent

import (
	"context"

	"countersign.io/countersign/internal/telemetry/trace"
)

// DroppedSpans returns how many spans did not reach the collector.
func (a *Agent) DroppedSpans() uint64 { return a.cfg.Tracer.Dropped() }

// traceBatch begins the span of a batch, if any of its requests is traced. A span has only one parent, so the batch
// belongs to the first of them and links to the others.
func traceBatch(ctx context.Context, batch []*issueRequest) (context.Context, *trace.Span) {
	var span *trace.Span
	for _, r := range batch {
		switch {
		case r.span == nil:
		case span == nil:
			ctx, span = trace.Start(trace.With(ctx, r.span), "agent.batch")
		default:
			span.Link(r.span)
		}
	}
	span.SetInt("countersign.batch.size", len(batch))
	return ctx, span
}

// endBatch ends that span. It tells each traced request where to find its part of the member's work.
func endBatch(span *trace.Span, batch []*issueRequest, err error) {
	span.End(err)
	first := true
	for i, r := range batch {
		if r.span == nil {
			continue
		}
		if err == nil { // else the request may be sent again, in another place
			r.span.SetInt("countersign.batch.index", i)
		}
		if !first {
			r.span.ServedBy(span)
		}
		first = false
	}
}
