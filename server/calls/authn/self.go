package authn

import "context"

type memberKey struct{}

// AsMember marks work that this member does of its own accord, and that therefore has no caller. It does not lift the
// limits of a caller that the context has. Prefer rpc.Server.AsSelf, which also writes the audit record.
func AsMember(ctx context.Context) context.Context { return context.WithValue(ctx, memberKey{}, true) }

// ByMember reports whether a context comes from AsMember.
func ByMember(ctx context.Context) bool { return ctx.Value(memberKey{}) != nil }
