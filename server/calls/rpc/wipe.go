package rpc

import (
	"context"
	"sync"

	"google.golang.org/grpc/stats"
)

// wiper clears the secrets in an answer once its call has ended. An interceptor cannot, because it returns before the
// answer is encoded. The buffers of gRPC and TLS are out of reach.
type wiper struct{}

type wipeKey struct{}

type wipeList struct {
	mu      sync.Mutex
	secrets [][]byte
}

// WipeAfter clears a secret when the call ends, however it ends. It has an effect only on Server.Guests.
func WipeAfter(ctx context.Context, secret []byte) {
	if l, ok := ctx.Value(wipeKey{}).(*wipeList); ok {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.secrets = append(l.secrets, secret)
	}
}

// TagRPC gives each call a list.
func (wiper) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context {
	return context.WithValue(ctx, wipeKey{}, &wipeList{})
}

// HandleRPC clears the secrets at the end of the call, when gRPC needs the answer no longer.
func (wiper) HandleRPC(ctx context.Context, s stats.RPCStats) {
	l, ok := ctx.Value(wipeKey{}).(*wipeList)
	if _, end := s.(*stats.End); !end || !ok {
		return
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	for _, secret := range l.secrets {
		clear(secret)
	}
}

// TagConn adds nothing.
func (wiper) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

// HandleConn does nothing.
func (wiper) HandleConn(context.Context, stats.ConnStats) {}
