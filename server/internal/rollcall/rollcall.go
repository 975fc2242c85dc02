// Package rollcall notes in a context which members a call does not ask. A call with many questions then waits only
// once for a member that is down.
package rollcall

import (
	"context"
	"fmt"
	"slices"

	"countersign.io/countersign/identity"
)

type (
	absentKey struct{}
	aloneKey  struct{}
)

// WithAbsent returns a context in which questions to the given members fail at once.
func WithAbsent(ctx context.Context, members []string) context.Context {
	return context.WithValue(ctx, absentKey{}, members)
}

// Alone returns the context of an answer to another member, which asks the remaining members itself.
func Alone(ctx context.Context) context.Context { return context.WithValue(ctx, aloneKey{}, true) }

// IsAlone reports whether only this member's own knowledge is wanted.
func IsAlone(ctx context.Context) bool { return ctx.Value(aloneKey{}) != nil }

// Check returns an error if the member is not to be asked.
func Check(ctx context.Context, member string) error {
	absent, _ := ctx.Value(absentKey{}).([]string)
	if IsAlone(ctx) || slices.Contains(absent, member) {
		return fmt.Errorf("%w: member %s did not answer", identity.ErrUnavailable, member)
	}
	return nil
}
