package agent

import (
	"context"

	"google.golang.org/grpc"
)

// WithMembers calls use with the connection to each member that the agent uses, one after the other, until ctx ends. It
// is for a stream beside the agent's own. use must return when its context ends, which it does when the agent leaves
// the member. While no member can be used, away gets the reason.
func (a *Agent) WithMembers(ctx context.Context, away func(error),
	use func(context.Context, grpc.ClientConnInterface)) {
	for ctx.Err() == nil {
		changed := a.link.changed.Changed()
		s, err := a.link.acquire(ctx)
		if err == nil {
			s.lend(ctx, use)
			a.link.release(s)
		} else if ctx.Err() == nil {
			away(err)
		}
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

func (s *session) lend(ctx context.Context, use func(context.Context, grpc.ClientConnInterface)) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		select {
		case <-s.done:
			cancel()
		case <-ctx.Done():
		}
	}()
	use(ctx, s.conn)
}
