package agent

import (
	"context"
	"crypto/tls"

	"google.golang.org/grpc"

	"countersign.io/countersign/identity"
)

// Own returns the agent's own X.509-SVID and its trust domain's bundle. Both are nil until the agent is admitted.
func (a *Agent) Own() (*tls.Certificate, *identity.Bundle) {
	o, t := a.own.Load(), a.trust.Load()
	if o == nil || t == nil {
		return nil, nil
	}
	return o.tls, t.own
}

// WithMembers calls use with a connection to the agent's member, until ctx ends. It is for a stream beside the agent's
// own. use must return when its context ends, which it does when the agent leaves the member. If it returns earlier, it
// is called at once for each other member in turn, so it must pause first. While the agent has no member, away gets the
// reason.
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
	// The agent stays where it is: a member that fails this stream may serve identities well.
	a := s.agent
	verify, show := a.contacts(s.connectedAs)
	for ctx.Err() == nil {
		use(ctx, s.conn)
		for _, addr := range a.addresses() {
			if addr == s.addr || ctx.Err() != nil {
				continue
			}
			if conn, err := a.dial(addr, clientTLS(verify, show, nil), attemptTimeout+a.slack(), nil); err == nil {
				use(ctx, conn)
				conn.Close()
			}
		}
	}
}
