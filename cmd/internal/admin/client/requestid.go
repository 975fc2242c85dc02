package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/adminconn"
)

// requestID remembers the ID of the last call if it failed. The ID identifies the call in the member's audit log.
type requestID struct {
	mu sync.Mutex
	id string
}

// dial connects to a member's admin socket.
func (r *requestID) dial(target string, creds credentials.TransportCredentials,
	more ...grpc.DialOption) (*grpc.ClientConn, error) {
	more = append(more, grpc.WithTransportCredentials(creds),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(adminconn.MaxAnswer)))
	conn, err := grpc.NewClient(target, append(r.options(), more...)...)
	if err != nil {
		return nil, fmt.Errorf("connecting to %s: %w", target, err)
	}
	return conn, nil
}

// options returns what every connection to a member needs.
func (r *requestID) options() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithChainUnaryInterceptor(tryCalls, r.noteCalls),
		grpc.WithChainStreamInterceptor(tryStreams, r.noteStreams),
	}
}

func (r *requestID) noteCalls(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn,
	next grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	var trailer metadata.MD
	err := next(ctx, method, req, reply, conn, append(opts, grpc.Trailer(&trailer))...)
	r.note(trailer, err)
	return err
}

func (r *requestID) noteStreams(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
	next grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	s, err := next(ctx, desc, conn, method, opts...)
	return notedStream{s, r}, err
}

func (r *requestID) note(trailer metadata.MD, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.id = ""
	if ids := trailer.Get(api.RequestIDKey); err != nil && len(ids) == 1 {
		r.id = ids[0]
	}
}

// notedStream records the error and the request ID with which its stream ends.
type notedStream struct {
	grpc.ClientStream
	id *requestID
}

// RecvMsg notes the error that ends the stream.
func (s notedStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if err != nil && !errors.Is(err, io.EOF) {
		s.id.note(s.Trailer(), err)
	}
	return err
}
