package rpc

import (
	"context"
	"strings"

	"countersign.io/countersign/api"
	"countersign.io/countersign/internal/telemetry/trace"
)

// beginSpan begins the span of a unary call, if the call is traced. Streams have none, because they last for days.
func (s *Server) beginSpan(ctx context.Context, a *callRecord, who Caller,
	method string) (context.Context, *trace.Span) {
	if s.cfg.Tracer == nil {
		return ctx, nil
	}
	var span *trace.Span
	name := strings.TrimPrefix(method, "/")
	if parent, sampled := trace.Incoming(ctx); sampled && s.mayLeadTrace(who) {
		ctx, span = s.cfg.Tracer.Follow(ctx, name, parent)
	} else if who.Kind != Member && a.row.Mode != AuditNever { // probes and the members' polls would drown the rest
		ctx, span = s.cfg.Tracer.Sample(ctx, name, trace.Server, trace.ID{})
	}
	span.SetRequest(a.request)
	span.Set("countersign.caller.kind", a.who.Kind)
	if a.who.ID != "" {
		span.Set("countersign.caller.id", a.who.ID)
	}
	return ctx, span
}

// mayLeadTrace reports whether the caller may decide that its call is traced. A stranger could otherwise make this
// member export at will, and write into other people's traces.
func (s *Server) mayLeadTrace(who Caller) bool {
	switch who.Kind {
	case Agent:
		_, err := s.cfg.Policy.LiveAgent(who)
		return err == nil
	case Remote:
		return s.cfg.Policy.RoleOf(who) != ""
	}
	return who.Kind == Local
}

// EndSpan ends the span of a call or of one request in a batch. A failure adds the code that the caller gets.
func EndSpan(span *trace.Span, err error) {
	if span != nil && err != nil {
		if done, ok := err.(reported); ok {
			err = api.FromStatus(done.error)
		}
		span.Set("rpc.response.status_code", api.Code(err).String())
	}
	span.End(err)
}
