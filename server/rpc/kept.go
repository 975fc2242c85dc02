package rpc

import (
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
)

// keptIdle is how long a kept stream lasts at least without a call. It ends within twice that time, so that a quiet
// agent costs no goroutines, and a banned one keeps none.
const keptIdle = 5 * time.Second

// ServeKept serves each message of a stream as a call of the unary method, with every step of such a call. unwrap gives
// a message's request (nil counts as empty) and timeout (0: none). wrap makes the answer from the response and the
// call's ID.
//
// A call that fails ends the stream with its status, and its ID is the trailer's last. When the stream is idle or the
// member stops, the stream ends without an error and between two calls, so the caller may repeat an unanswered one.
func ServeKept[In, Out, Req, Resp any](s *Server, stream grpc.BidiStreamingServer[In, Out], method string,
	handler func(context.Context, *Req) (*Resp, error),
	wrap func(*Resp, string) *Out, unwrap func(*In) (*Req, time.Duration)) error {
	var secrets wipeList
	ctx := context.WithValue(stream.Context(), wipeKey{}, &secrets)
	next := func(ctx context.Context, req any) (any, error) { return handler(ctx, req.(*Req)) }
	return serveEach(s.stopping, stream.Recv, func(in *In) error {
		defer secrets.wipe() // Send has encoded the answer by then
		ctx := ctx
		req, timeout := unwrap(in)
		if req == nil {
			req = new(Req)
		}
		if timeout > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, timeout)
			defer cancel()
		}
		resp, request, err := s.call(ctx, method, req, next)
		if err != nil {
			stream.SetTrailer(metadata.Pairs(api.RequestIDKey, request))
			return Reported(err)
		}
		return stream.Send(wrap(resp.(*Resp), request))
	})
}

// serveEach serves one message after the other, until one fails, none comes or stopping ends. serve never runs after
// serveEach has returned.
func serveEach[In any](stopping context.Context, recv func() (*In, error), serve func(*In) error) error {
	var (
		turn        = make(chan struct{}, 1) // full while a message is served; it guards the others
		used, ended bool
		failure     error
	)
	step := func() bool {
		in, err := recv()
		turn <- struct{}{}
		defer func() { <-turn }()
		if ended || errors.Is(err, io.EOF) || status.Code(err) == codes.Canceled { // no call was cut short
			return false
		}
		if err == nil {
			err = serve(in)
		}
		used, failure = true, err
		return err == nil
	}
	// Only the handler's return interrupts recv. The goroutine that receives also serves, which saves a hand-over.
	done := make(chan struct{})
	go func() {
		defer close(done)
		for step() {
		}
	}()
	idle := time.NewTicker(keptIdle)
	defer idle.Stop()
	for {
		over := true
		select {
		case <-done:
		case <-stopping.Done():
		case <-idle.C:
			over = false
		}
		turn <- struct{}{}
		over = over || !used
		ended, used = over, false
		err := failure
		<-turn
		if over {
			return err
		}
		idle.Reset(keptIdle) // a long call may have held up this round
	}
}
