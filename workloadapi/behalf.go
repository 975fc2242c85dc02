package workloadapi

import (
	"context"
	"errors"

	"google.golang.org/grpc"

	"countersign.io/countersign/attestor"
)

// This file is for the Broker API, which has a gRPC server of its own. Its responses equal the Workload API's on the
// wire, so it calls the Server's methods for a workload that is not the caller.

// Referent is a workload that somebody else asks for.
type Referent struct {
	Attest attestor.Func
	// Check must fail if the workload has ended or changed, or may no longer be asked for. It must not block.
	Check func() error
}

type referentKey struct{}

// OnBehalfOf returns a context in which the Server's methods serve r. They then check no header and count nothing.
func OnBehalfOf(ctx context.Context, r Referent) context.Context {
	return context.WithValue(ctx, referentKey{}, r)
}

// Codec lets another gRPC server send the responses of the Server's streams, which are encoded already.
func Codec() grpc.ServerOption { return grpc.ForceServerCodecV2(newCodec()) }

// Status converts an error of the Server's methods to the status that a direct caller would get.
func (s *Server) Status(method string, err error) error {
	if fromSource, ok := errors.AsType[sourceError](err); ok {
		err = fromSource.error
	}
	return s.status(method, err)
}
