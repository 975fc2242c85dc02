package rpc

import (
	"context"
	"runtime"
	"sync/atomic"
)

// turnstile lets calls begin only as fast as the processors get through them.
//
// The runtime has no priorities. With a thousand calls ready to run, Raft's heartbeat waits behind them all, and the
// members elect another leader. A limit on running calls would not do, because a call may wait for an API server or a
// key service. So a call holds its place only until everything that was ready before it has run.
type turnstile struct {
	places  chan struct{}
	running atomic.Int64 // calls between enter and leave
}

// freeCalls may run without passing the turnstile. So few delay nothing, and a pass costs a thread's wake-up.
const freeCalls = 16

func newTurnstile() *turnstile {
	return &turnstile{places: make(chan struct{}, runtime.GOMAXPROCS(0))}
}

// pass waits in order of arrival. A caller who has given up meanwhile costs nothing more.
func (t *turnstile) pass(ctx context.Context) error {
	select {
	case t.places <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	yield()
	<-t.places
	return nil
}

// enter is pass for a call that ends soon. leave must follow, also after an error.
func (t *turnstile) enter(ctx context.Context) error {
	if t.running.Add(1) <= freeCalls {
		return nil
	}
	return t.pass(ctx)
}

func (t *turnstile) leave() { t.running.Add(-1) }

// queues reports whether a call passes the turnstile. Operators must get through to a member that is overrun, and a
// probe is to tell a busy member from one that hangs.
func queues(who Caller, row *Row) bool {
	return who.Kind&(Local|Remote|Member) == 0 && !row.Probe
}
