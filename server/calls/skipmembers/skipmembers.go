// Package skipmembers notes in a context which members a call does not ask. A call with many questions then waits only
// once for a member that is down.
package skipmembers

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"countersign.io/countersign/identity"
)

type (
	aloneKey struct{}
	rollKey  struct{}
)

const (
	// ConnectTime is how long a member usually has to accept a connection.
	ConnectTime = 2 * time.Second
	// BriefTime is for a first attempt of something urgent, which asks the missing members again afterwards.
	BriefTime = 200 * time.Millisecond
	// SecondTime is for the attempt after a brief one, so that both together take ConnectTime.
	SecondTime = ConnectTime - BriefTime
)

// roll is what the questions of one call have learned.
type roll struct {
	limit  time.Duration
	absent sync.Map // by member
	causes sync.Map // the first error of each member
}

// Begin returns a context in which a member is no longer asked once it has failed to connect within the limit. It is
// not for a call that waits for members to return.
func Begin(ctx context.Context, limit time.Duration) context.Context {
	return context.WithValue(ctx, rollKey{}, &roll{limit: limit})
}

// Ensure is Begin with ConnectTime, unless the call has begun already.
func Ensure(ctx context.Context) context.Context {
	if ctx.Value(rollKey{}) != nil {
		return ctx
	}
	return Begin(ctx, ConnectTime)
}

// MarkAbsent notes that the member did not answer, unless the context ended before the member had its time.
func MarkAbsent(ctx context.Context, member string) {
	if r, ok := ctx.Value(rollKey{}).(*roll); ok && ctx.Err() == nil {
		r.absent.Store(member, true)
	}
}

// Await waits for a new connection to the member, and notes a failure. Without Begin it does nothing.
func Await(ctx context.Context, member string, conn *grpc.ClientConn) error {
	r, ok := ctx.Value(rollKey{}).(*roll)
	if !ok {
		return nil
	}
	limited, cancel := context.WithTimeout(ctx, r.limit)
	defer cancel()
	conn.Connect()
	for state := conn.GetState(); state != connectivity.Ready; state = conn.GetState() {
		if state == connectivity.TransientFailure || !conn.WaitForStateChange(limited, state) {
			NoteCause(ctx, member, connectError(limited, conn))
			MarkAbsent(ctx, member)
			return errAbsent(member)
		}
	}
	return nil
}

// connectError says why a connection is not ready. gRPC reveals that only to a call, which then fails at once.
func connectError(ctx context.Context, conn *grpc.ClientConn) error {
	if ctx.Err() != nil {
		return errors.New("the connection timed out")
	}

	_, err := healthv1.NewHealthClient(conn).Check(ctx, &healthv1.HealthCheckRequest{})
	return err
}

// NoteCause keeps the first error that a question to the member has met. Later ones only say that it is absent.
func NoteCause(ctx context.Context, member string, err error) {
	if r, ok := ctx.Value(rollKey{}).(*roll); ok && err != nil {
		r.causes.LoadOrStore(member, err)
	}
}

// Cause returns the error that NoteCause has kept, or nil.
func Cause(ctx context.Context, member string) error {
	r, ok := ctx.Value(rollKey{}).(*roll)
	if !ok {
		return nil
	}

	noted, _ := r.causes.Load(member)
	err, _ := noted.(error)
	return err
}

// Alone returns the context of an answer to another member, which asks the remaining members itself.
func Alone(ctx context.Context) context.Context { return context.WithValue(ctx, aloneKey{}, true) }

// IsAlone reports whether only this member's own knowledge is wanted.
func IsAlone(ctx context.Context) bool { return ctx.Value(aloneKey{}) != nil }

// Check returns an error if the member is not to be asked.
func Check(ctx context.Context, member string) error {
	if IsAlone(ctx) {
		return errAbsent(member)
	}
	if r, ok := ctx.Value(rollKey{}).(*roll); ok {
		if _, failed := r.absent.Load(member); failed {
			return errAbsent(member)
		}
	}
	return nil
}

func errAbsent(member string) error {
	return fmt.Errorf("%w: member %s did not answer", identity.ErrUnavailable, member)
}
