// Package keptcall makes the frequent calls of agents and of the controller. While calls follow each other closely, it
// sends them on kept streams, one at a time on each, which costs the member less. rpc.ServeKept is the other end.
package keptcall

import (
	"context"
	"errors"
	"io"
	"math"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/internal/trace"
)

const (
	// busyWithin is how soon a request must follow another to use a stream. For a lone one, a call costs less.
	busyWithin = time.Second
	// maxKept bounds the streams of one method that wait for a request.
	maxKept = 32
)

// streams holds the streams of one method. The zero value is ready. A stream ends with its connection, or when the
// member finds it idle.
type streams struct {
	mu    sync.Mutex
	conn  grpc.ClientConnInterface // of the last request; the rest is about this one
	last  time.Time
	older bool // the member does not know the method
	kept  []*stream
}

type stream struct {
	grpc.ClientStream // nil before the first request

	ctx context.Context
	end context.CancelFunc
}

// errCall says that the member has not begun the request, which is to be a call.
var errCall = errors.New("no stream took the request")

// try sends a message on a stream of the method, and receives the answer.
func (k *streams) try(ctx context.Context, conn grpc.ClientConnInterface, method string, message, answer any) error {
	s := k.take(ctx, conn)
	if s == nil {
		return errCall
	}
	err := s.ask(ctx, conn, method, message, answer)
	older := status.Code(err) == codes.Unimplemented
	k.giveBack(conn, s, older)
	if older {
		return errCall
	}
	return err
}

// take returns a stream for one request, or nil if the request is to be a call.
func (k *streams) take(ctx context.Context, conn grpc.ClientConnInterface) *stream {
	k.mu.Lock()
	defer k.mu.Unlock()
	busy := conn == k.conn && time.Since(k.last) < busyWithin
	k.conn, k.last = conn, time.Now()
	if !busy {
		for _, s := range k.kept {
			s.end()
		}
		k.kept, k.older = nil, false
	}
	if !busy || k.older || trace.Of(ctx) != nil || ctx.Err() != nil { // a trace travels in a call's metadata
		return nil
	}
	if n := len(k.kept) - 1; n >= 0 {
		s := k.kept[n]
		k.kept[n], k.kept = nil, k.kept[:n]
		return s
	}
	s := &stream{}
	s.ctx, s.end = context.WithCancel(context.Background())
	return s
}

func (k *streams) giveBack(conn grpc.ClientConnInterface, s *stream, older bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if conn == k.conn && older {
		k.older = true
	}
	if conn == k.conn && s.ctx.Err() == nil && len(k.kept) < maxKept {
		k.kept = append(k.kept, s)
	} else {
		s.end()
	}
}

// ask ends the stream unless the request was answered, because a late answer would be taken for that of the next.
func (s *stream) ask(ctx context.Context, conn grpc.ClientConnInterface, method string, message, answer any) error {
	stop := context.AfterFunc(ctx, s.end)
	err := s.exchange(conn, method, message, answer)
	if !stop() || err != nil {
		s.end()
	}
	if err != nil && ctx.Err() != nil {
		return status.FromContextError(ctx.Err()).Err()
	}
	return err
}

func (s *stream) exchange(conn grpc.ClientConnInterface, method string, message, answer any) (err error) {
	fresh := s.ClientStream == nil
	if fresh {
		both := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
		if s.ClientStream, err = conn.NewStream(s.ctx, both, method, grpc.StaticMethod()); err != nil {
			return err
		}
	}
	// io.EOF: the stream has ended. RecvMsg tells why, which matters only if it was opened for this request.
	if err := s.SendMsg(message); err == io.EOF && !fresh {
		return errCall
	} else if err != nil && err != io.EOF {
		return err
	}
	if err = s.RecvMsg(answer); err == io.EOF {
		return errCall
	}
	return err
}

// timeoutOf returns the time that ctx has left in milliseconds, rounded up; 0: it has no deadline.
func timeoutOf(ctx context.Context) uint32 {
	end, ok := ctx.Deadline()
	if !ok {
		return 0
	}
	return uint32(min(max(time.Until(end).Milliseconds()+1, 1), math.MaxUint32))
}
