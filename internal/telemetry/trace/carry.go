package trace

import (
	"context"
	"encoding/hex"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// Header is the HTTP header and the gRPC metadata key that carries a trace.
const Header = "traceparent"

// ID names a span. The zero ID names none.
type ID struct {
	Trace [16]byte
	Span  [8]byte
}

// Traceparent returns the value of Header that makes s the parent of the receiver's span. s must not be nil.
func (s *Span) Traceparent() string {
	return "00-" + hex.EncodeToString(s.r.ID.Trace[:]) + "-" + hex.EncodeToString(s.r.ID.Span[:]) + "-01"
}

// Parse reads a traceparent (W3C Trace Context, section 3.2). It returns the zero ID for an invalid one, which must not
// fail a call.
func Parse(v string) (id ID, sampled bool) {
	const size = 55
	if len(v) < size || v[2] != '-' || v[35] != '-' || v[52] != '-' || v[:2] == "ff" ||
		strings.ContainsAny(v[:size], "ABCDEF") {
		return ID{}, false
	}
	if len(v) > size && (v[:2] == "00" || v[size] != '-') { // only later versions may have more fields
		return ID{}, false
	}
	raw, err := hex.DecodeString(v[:2] + v[3:35] + v[36:52] + v[53:size])
	if err != nil {
		return ID{}, false
	}
	id = ID{Trace: [16]byte(raw[1:17]), Span: [8]byte(raw[17:25])}
	if id.Trace == [16]byte{} || id.Span == [8]byte{} {
		return ID{}, false
	}
	return id, raw[25]&1 != 0
}

// Incoming returns the parent that the caller of a gRPC method names.
func Incoming(ctx context.Context) (id ID, sampled bool) {
	if v := metadata.ValueFromIncomingContext(ctx, Header); len(v) == 1 {
		return Parse(v[0])
	}
	return ID{}, false
}

// Calls gives each unary call of a traced context a span, and passes the trace on. The span takes its request ID from
// the named trailer.
func (t *Tracer) Calls(trailerKey string) grpc.DialOption {
	if t == nil {
		return grpc.EmptyDialOption{}
	}
	return grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn,
		invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		ctx, span := StartCall(ctx, strings.TrimPrefix(method, "/"))
		if span == nil {
			return invoke(ctx, method, req, reply, cc, opts...)
		}
		span.Set("server.address", strings.TrimPrefix(cc.Target(), "passthrough:///"))
		var trailer metadata.MD
		ctx = metadata.AppendToOutgoingContext(ctx, Header, span.Traceparent())
		err := invoke(ctx, method, req, reply, cc, append(opts[:len(opts):len(opts)], grpc.Trailer(&trailer))...)
		span.SetRequest(strings.Join(trailer.Get(trailerKey), " "))
		span.End(err)
		return err
	})
}
