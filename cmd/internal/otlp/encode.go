package otlp

import (
	"strings"

	commonv1 "go.opentelemetry.io/proto/otlp/common/v1"
	resourcev1 "go.opentelemetry.io/proto/otlp/resource/v1"
	tracev1 "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/internal/telemetry/trace"
)

// encode returns an ExportTraceServiceRequest. TracesData has the same encoding, and does not link grpc-gateway.
func encode(s Service, batch []*trace.Record) ([]byte, error) {
	scope := &tracev1.ScopeSpans{Scope: &commonv1.InstrumentationScope{Name: "countersign"}}
	for _, r := range batch {
		scope.Spans = append(scope.Spans, spanOf(r))
	}
	resource := &resourcev1.Resource{Attributes: keyValues(
		trace.Attr{Key: "service.name", Text: s.Name}, trace.Attr{Key: "service.version", Text: s.Version},
		trace.Attr{Key: "service.instance.id", Text: s.Instance},
	)}
	return proto.Marshal(&tracev1.TracesData{
		ResourceSpans: []*tracev1.ResourceSpans{{Resource: resource, ScopeSpans: []*tracev1.ScopeSpans{scope}}},
	})
}

func spanOf(r *trace.Record) *tracev1.Span {
	start := r.Start.UnixNano()
	end := start + int64(r.End.Sub(r.Start)) // by the monotonic clock, in case the time was set meanwhile
	span := &tracev1.Span{
		TraceId: r.ID.Trace[:], SpanId: r.ID.Span[:], Name: validUTF8(r.Name), Kind: tracev1.Span_SpanKind(r.Kind),
		StartTimeUnixNano: uint64(start), EndTimeUnixNano: uint64(end),
	}
	if r.Parent != [8]byte{} {
		span.ParentSpanId = r.Parent[:]
	}
	if r.Request != "" {
		span.Attributes = keyValues(trace.Attr{Key: "countersign.request", Text: r.Request})
	}
	span.Attributes = append(span.Attributes, keyValues(r.Attrs...)...)
	for _, l := range r.Links {
		span.Links = append(span.Links, &tracev1.Span_Link{TraceId: l.Trace[:], SpanId: l.Span[:]})
	}
	if r.Failed {
		span.Status = &tracev1.Status{Code: tracev1.Status_STATUS_CODE_ERROR, Message: validUTF8(r.Reason)}
	}
	return span
}

func keyValues(attrs ...trace.Attr) (out []*commonv1.KeyValue) {
	for _, a := range attrs {
		value := &commonv1.AnyValue{Value: &commonv1.AnyValue_StringValue{StringValue: validUTF8(a.Text)}}
		if a.IsInt {
			value.Value = &commonv1.AnyValue_IntValue{IntValue: a.Int}
		}
		out = append(out, &commonv1.KeyValue{Key: a.Key, Value: value})
	}
	return out
}

// validUTF8 keeps one bad string from failing a whole batch.
func validUTF8(s string) string { return strings.ToValidUTF8(s, "") }
