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
	"countersign.io/countersign/server/calls/skipmembers"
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

// Question is a call that every member answers with a stream of parts.
type Question[Request, Part any] struct {
	// Method is the call's full name in gRPC, and Handler is its handler, with which this member answers itself.
	Method  string
	Handler func(*Request, grpc.ServerStreamingServer[Part]) error
	// Limit is how long the members have for their whole answers. WithinDeadline may shorten it.
	Limit time.Duration

	// Skip, if set, reports whether a member is not asked. That may be this one.
	Skip func(member string) bool
	// Next, if set, returns the request that continues an answer, or nil if it is complete. last is the answer's last
	// part, or nil if it had none.
	Next func(last *Part) *Request
	// Failed, if set, is told of each member whose answer is missing or incomplete. Its calls do not overlap.
	Failed func(member string, cause error)
}

// Silent names the members whose answers are missing or incomplete, each with the reason, as in "m2 (no answer)".
type Silent []string

// Gaps says for each of the members what a result lacks without its answer.
func (s Silent) Gaps(lack string) (gaps []string) {
	for _, member := range s {
		gaps = append(gaps, Gap(member, lack))
	}
	return gaps
}

// Gap says what a result lacks from one member.
func Gap(member, lack string) string { return "member " + member + ": " + lack }

// AskAll asks all members at once, and calls take with one part of an answer at a time.
func (q Question[Request, Part]) AskAll(ctx context.Context, self Self, cluster Asked, req *Request,
	take func(member string, part *Part)) (silent Silent) {
	ctx, cancel := WithinDeadline(skipmembers.Ensure(ctx), q.Limit)
	defer cancel()

	var mu sync.Mutex // of silent, take and q.Failed
	ask := func(member string, call func(*Request, grpc.ServerStreamingServer[Part]) error) {
		if q.Skip != nil && q.Skip(member) {
			return
		}
		err := q.readAnswer(ctx, call, req, func(part *Part) {
			mu.Lock()
			defer mu.Unlock()
			take(member, part)
		})
		if err == nil {
			return
		}

		self.Log.Debug("a member did not answer a query", "member", member, "error", err)
		skipmembers.NoteCause(ctx, member, err)
		why := " (no answer)"
		if status.Code(err) == codes.Unimplemented {
			why = " (older version)"
		}
		mu.Lock()
		defer mu.Unlock()
		silent = append(silent, member+why)
		if q.Failed != nil {
			q.Failed(member, skipmembers.Cause(ctx, member))
		}
	}

	var others sync.WaitGroup
	for _, m := range cluster.Members() {
		if m.ID != self.MemberID {
			others.Go(func() { ask(m.ID, q.handlerAt(cluster, m)) })
		}
	}
	ask(self.MemberID, q.Handler)
	others.Wait()
	slices.Sort(silent)
	return silent
}

// readAnswer calls one member until its answer is complete.
func (q Question[Request, Part]) readAnswer(ctx context.Context,
	call func(*Request, grpc.ServerStreamingServer[Part]) error, req *Request, take func(*Part)) error {
	for req != nil {
		var last *Part
		err := call(req, LocalStream(ctx, func(part *Part) error {
			last = part
			take(part)
			return nil
		}))
		if err != nil || q.Next == nil {
			return err
		}
		req = q.Next(last)
	}
	return nil
}

// handlerAt returns a handler that relays the answer of another member.
func (q Question[Request, Part]) handlerAt(cluster Asked,
	m MemberStatus) func(*Request, grpc.ServerStreamingServer[Part]) error {
	return func(req *Request, out grpc.ServerStreamingServer[Part]) error {
		conn, err := cluster.Dial(out.Context(), identity.Member{ID: m.ID, Address: m.Address})
		if err != nil {
			return err
		}
		defer conn.Close()

		in, err := conn.NewStream(out.Context(), &grpc.StreamDesc{ServerStreams: true}, q.Method)
		if err != nil {
			return err
		}
		if err := in.SendMsg(req); err != nil { // this also ends the sending side
			return err
		}
		for err == nil {
			part := new(Part)
			if err = in.RecvMsg(part); err == nil {
				err = out.Send(part)
			}
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		return err
	}
}
