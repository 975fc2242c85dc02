package workloadapi

import (
	"context"
	"strings"

	"google.golang.org/grpc"

	"countersign.io/countersign/internal/telemetry/trace"
)

// beginSpan begins the span of a call, if the call is traced. A workload's traceparent places the span in the
// workload's trace, but cannot make the agent record one.
func (s *Server) beginSpan(stream grpc.ServerStream, method string) (grpc.ServerStream, *trace.Span) {
	if s.tracer == nil {
		return stream, nil
	}
	parent, sampled := trace.Incoming(stream.Context())
	if !sampled { // its parent would never reach the collector
		parent = trace.ID{}
	}
	ctx, span := s.tracer.Sample(stream.Context(), strings.TrimPrefix(method, "/"), trace.Server, parent)
	if span == nil {
		return stream, nil
	}
	if c, ok := connOf(ctx); ok && c.private == nil && c.peer.Load() != nil {
		span.SetInt("countersign.caller.pid", c.peer.Load().PID())
	}
	return &tracedStream{stream, ctx, span}, span
}

// tracedStream ends its span with the first answer, which is what a workload waits for. Renewals have their own traces.
type tracedStream struct {
	grpc.ServerStream
	ctx  context.Context
	span *trace.Span
}

func (t *tracedStream) Context() context.Context { return t.ctx }

func (t *tracedStream) SendMsg(m any) error {
	step := trace.Step(t.ctx, "agent.send")
	err := t.ServerStream.SendMsg(m)
	step.End(err)
	t.span.End(err)
	return err
}
