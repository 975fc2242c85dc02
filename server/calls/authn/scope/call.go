package scope

import "context"

// Rule says how one method of the admin API is limited to its caller's scopes. A scoped admin cannot call a method
// without one. The zero Rule limits nothing.
type Rule struct {
	// Ask refuses the request of a unary call. It also runs for a dry run of that call.
	Ask func(set Set, req any) error
	// Unary runs the handler, and takes out of its answer what the caller may not see.
	Unary func(ctx context.Context, set Set, req any, next Handler) (any, error)
	// Stream does that for a stream. It must call current for each message, which is empty once the role has ended.
	Stream func(stream Stream, current func() Set, next func(Stream) error) error
}

// Handler serves a unary call.
type Handler = func(ctx context.Context, req any) (any, error)

// Stream is the part of a gRPC stream that carries messages.
type Stream interface {
	RecvMsg(m any) error
	SendMsg(m any) error
}

type contextKey struct{}

// With returns the context of a call that is limited to the scopes.
func With(ctx context.Context, set Set) context.Context {
	return context.WithValue(ctx, contextKey{}, set)
}

// From returns the scopes in which the caller has the role of the current method. limited is false if it has that role
// in the whole trust domain.
func From(ctx context.Context) (set Set, limited bool) {
	set, limited = ctx.Value(contextKey{}).(Set)
	return set, limited
}
