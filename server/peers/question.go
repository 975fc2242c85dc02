package peers

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/internal/skipmembers"
)

// Asked are the members that a Question goes to. View implements it.
type Asked interface {
	Members() []MemberStatus
	Dial(context.Context, identity.Member) (*grpc.ClientConn, error)
}

// WithinDeadline returns a context that ends after the limit, and early enough to give the caller a partial answer.
func WithinDeadline(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)/10*9)
	}
	return context.WithTimeout(ctx, limit)
}

// Question is something that every member answers with a stream of T.
type Question[T any] struct {
	// Own answers here, and Other calls another member. last is the end of the previous answer, or nil.
	Own   func(last *T, send func(*T) error) error
	Other func(c *grpc.ClientConn, last *T) (grpc.ServerStreamingClient[T], error)
	// Unfinished reports whether an answer with this end needs another call; nil: never.
	Unfinished func(last *T) bool
	// Failed, if set, gets the ID of each member whose answer is missing or incomplete. Its calls do not overlap.
	Failed func(member string)
}

// AskAll asks all members at once, and calls take with one part of an answer at a time. It names the members whose
// answers are missing or incomplete, each with the reason.
func (q Question[T]) AskAll(ctx context.Context, self Self, cluster Asked,
	take func(member string, part *T)) (silent []string) {
	ctx = skipmembers.Ensure(ctx)
	var mu sync.Mutex
	var wg sync.WaitGroup
	ask := func(id string, answer func(last *T, send func(*T) error) error) {
		var last *T
		var err error
		for more := true; more; more = err == nil && q.Unfinished != nil && q.Unfinished(last) {
			previous := last
			last = nil
			err = answer(previous, func(part *T) error {
				mu.Lock()
				defer mu.Unlock()
				last = part
				take(id, part)
				return nil
			})
		}
		if err == nil {
			return
		}
		self.Log.Debug("a member did not answer a query", "member", id, "error", err)
		skipmembers.NoteCause(ctx, id, err)
		why := " (no answer)"
		if status.Code(err) == codes.Unimplemented {
			why = " (older version)"
		}
		mu.Lock()
		defer mu.Unlock()
		silent = append(silent, id+why)
		if q.Failed != nil {
			q.Failed(id)
		}
	}
	for _, m := range cluster.Members() {
		if m.ID != self.MemberID {
			wg.Go(func() {
				ask(m.ID, func(last *T, send func(*T) error) error { return q.askOther(ctx, cluster, m, last, send) })
			})
		}
	}
	ask(self.MemberID, q.Own)
	wg.Wait()
	slices.Sort(silent)
	return silent
}

func (q Question[T]) askOther(ctx context.Context, cluster Asked, m MemberStatus, last *T,
	send func(*T) error) error {
	conn, err := cluster.Dial(ctx, identity.Member{ID: m.ID, Address: m.Address})
	if err != nil {
		return err
	}
	defer conn.Close()
	stream, err := q.Other(conn, last)
	for err == nil {
		var part *T
		if part, err = stream.Recv(); errors.Is(err, io.EOF) {
			return nil
		} else if err == nil {
			err = send(part)
		}
	}
	return err
}
