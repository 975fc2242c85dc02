package server

import (
	"context"
	"sync"

	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/skipmembers"
)

// withoutSilent returns a context in which those members are not asked that accept no connection in the time that the
// caller allows. A new connection tells a member that hangs from one that needs a while for a long answer.
func withoutSilent(ctx context.Context, self string, cluster peers.Asked) context.Context {
	limit, ok := callmeta.WaitLimit(ctx)
	if !ok {
		return ctx
	}
	ctx = skipmembers.Begin(ctx, limit)
	var dialing sync.WaitGroup
	for _, m := range cluster.Members() {
		if m.ID == self {
			continue
		}
		dialing.Go(func() {
			if conn, err := cluster.Dial(ctx, identity.Member{ID: m.ID, Address: m.Address}); err == nil {
				conn.Close()
			}
		})
	}
	dialing.Wait()
	return ctx
}
