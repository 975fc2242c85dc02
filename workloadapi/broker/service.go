package broker

import (
	"context"
	"errors"

	brokerpb "github.com/spiffe/go-spiffe/v2/exp/proto/spiffe/broker"
	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi"
)

func (s *Server) SubscribeToX509SVID(req *brokerpb.SubscribeToX509SVIDRequest,
	stream brokerpb.API_SubscribeToX509SVIDServer) error {
	return subscribe(s, req.Reference, stream, s.cfg.API.FetchX509SVID, &workload.X509SVIDRequest{})
}

func (s *Server) SubscribeToX509Bundles(req *brokerpb.SubscribeToX509BundlesRequest,
	stream brokerpb.API_SubscribeToX509BundlesServer) error {
	return subscribe(s, req.Reference, stream, s.cfg.API.FetchX509Bundles, &workload.X509BundlesRequest{})
}

func (s *Server) SubscribeToJWTBundles(req *brokerpb.SubscribeToJWTBundlesRequest,
	stream brokerpb.API_SubscribeToJWTBundlesServer) error {
	return subscribe(s, req.Reference, stream, s.cfg.API.FetchJWTBundles, &workload.JWTBundlesRequest{})
}

func (s *Server) SubscribeToWITSVID(req *brokerpb.SubscribeToWITSVIDRequest,
	stream brokerpb.API_SubscribeToWITSVIDServer) error {
	return subscribe(s, req.Reference, stream, s.cfg.API.FetchWITSVID, &workload.WITSVIDRequest{SpiffeId: req.SpiffeId})
}

func (s *Server) SubscribeToWITBundles(req *brokerpb.SubscribeToWITBundlesRequest,
	stream brokerpb.API_SubscribeToWITBundlesServer) error {
	return subscribe(s, req.Reference, stream, s.cfg.API.FetchWITBundles, &workload.WITBundlesRequest{})
}

func (s *Server) FetchJWTSVID(ctx context.Context,
	req *brokerpb.FetchJWTSVIDRequest) (*brokerpb.FetchJWTSVIDResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	var got *workload.JWTSVIDResponse
	err := s.serve(ctx, req.Reference, func(ctx context.Context) (err error) {
		got, err = s.cfg.API.FetchJWTSVID(ctx, &workload.JWTSVIDRequest{Audience: req.Audience, SpiffeId: req.SpiffeId})
		return err
	})
	if err != nil {
		return nil, err
	}
	resp := &brokerpb.FetchJWTSVIDResponse{}
	for _, j := range got.Svids {
		resp.Svids = append(resp.Svids, &brokerpb.JWTSVID{SpiffeId: j.SpiffeId, Svid: j.Svid, Hint: j.Hint})
	}
	return resp, nil
}

// subscribe lets a stream of the Workload API write to a broker's. The responses of both have the same field numbers.
func subscribe[Req, Resp any](s *Server, ref *brokerpb.WorkloadReference, stream grpc.ServerStream,
	fetch func(*Req, grpc.ServerStreamingServer[Resp]) error, req *Req) error {
	return s.serve(stream.Context(), ref, func(ctx context.Context) error {
		return fetch(req, &grpc.GenericServerStream[Req, Resp]{ServerStream: streamWith{stream, ctx}})
	})
}

type streamWith struct {
	grpc.ServerStream
	ctx context.Context
}

func (s streamWith) Context() context.Context { return s.ctx }

// serve runs a call of the Workload API for the referenced workload, and ends it with that workload (section 4.9).
func (s *Server) serve(ctx context.Context, in *brokerpb.WorkloadReference, call func(context.Context) error) error {
	c := connOf(ctx)
	method, _ := grpc.Method(ctx)
	ref, err := parseReference(in)
	var w referent
	if err == nil {
		w, err = s.resolve(c, ref)
	}
	if errors.Is(err, identity.ErrInvalid) {
		return withReason(codes.InvalidArgument, "WORKLOAD_REFERENCE_INVALID", err.Error())
	}
	if err != nil {
		return s.status(method, err, errors.Is(err, identity.ErrNotFound))
	}
	// The members' audit log names only the agent, so this line is the record of who asked.
	s.cfg.Log.Info("a broker made a request on behalf of a workload",
		"broker", c.id, "method", method, "workload", ref.String())
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	if w.process != nil {
		defer w.process.Close()
		go func() { cancel(w.process.Wait(ctx)) }()
	}
	err = call(workloadapi.OnBehalfOf(ctx, workloadapi.Referent{
		Attest: w.attest, Check: func() error { return errors.Join(c.check(), w.present()) },
	}))
	if gone := w.present(); gone != nil {
		return s.status(method, gone, errors.Is(gone, identity.ErrNotFound))
	}
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return s.status(method, err, errors.Is(err, attestor.ErrPeerChanged))
}

// status gives an error the code and the reason of section 4.8.
func (s *Server) status(method string, err error, gone bool) error {
	if gone {
		return withReason(codes.NotFound, "WORKLOAD_NOT_FOUND", err.Error())
	}
	st := status.Convert(s.cfg.API.Status(method, err))
	if st.Code() == codes.PermissionDenied {
		return withReason(codes.PermissionDenied, "WORKLOAD_NOT_ENTITLED", st.Message())
	}
	return st.Err()
}

func withReason(code codes.Code, reason, text string) error {
	st := status.New(code, text)
	if detailed, err := st.WithDetails(&errdetails.ErrorInfo{Reason: reason, Domain: "spiffe.io"}); err == nil {
		st = detailed
	}
	return st.Err()
}
