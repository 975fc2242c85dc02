// Package broker serves the SPIFFE Broker API, by which a trusted program gets the SVIDs of the node's other workloads
// (SPIFFE Broker Endpoint and SPIFFE Broker API standards).
//
// A broker only names a workload. The agent collects the evidence itself, and the Workload API's own code answers as
// if that workload had called. The endpoint is a Unix socket, because a reference means something on this node only.
package broker

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync/atomic"
	"time"

	brokerpb "github.com/spiffe/go-spiffe/v2/exp/proto/spiffe/broker"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/reflection"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi"
)

// Config of a Server. Only FindPod, CheckChains and Watch are optional.
type Config struct {
	Path  string   // of the socket, which gets mode 0660
	Allow []string // the brokers' exact SPIFFE IDs
	// Own returns the endpoint's X.509-SVID and the bundle that verifies brokers, or nil while there are none.
	Own      func() (*tls.Certificate, *identity.Bundle)
	API      *workloadapi.Server
	Attestor workloadapi.Attestor
	// FindPod is that of csi.Driver; nil: references to pods are refused.
	FindPod func(namespace, name, uid string) (attestor.Func, error)
	// CheckChains may refuse a broker's verified chains. Below an upstream the bundle does not show a revoked
	// authority, because its root stays.
	CheckChains func([][]*x509.Certificate) error
	// Watch must soon tell whether the cluster still stands behind a broker's verified chain, and then each change of
	// that, until ctx ends. A refusal that may pass must wrap identity.ErrUnavailable. Without Watch, a broker is
	// served until its SVID expires, even if its entry is gone.
	Watch func(ctx context.Context, chain []*x509.Certificate, tell func(refusal error))
	Log   *slog.Logger
}

// The limits are for all brokers together. A stream for a process holds three descriptors.
const (
	maxConnections   = 64
	maxCalls         = 2048
	callsPerSecond   = 500
	maxMessageBytes  = 64 << 10
	handshakeTimeout = 10 * time.Second
	callTimeout      = 30 * time.Second // of a call that is no stream
)

// Server is the Broker Endpoint.
type Server struct {
	brokerpb.UnimplementedAPIServer

	cfg      Config
	listener net.Listener
	calls    atomic.Int32
	rate     *rate.Limiter
	refusals rate.Sometimes // limits the log
}

// New binds the socket, which Run releases.
func New(c Config) (*Server, error) {
	l, err := c.API.Listen(c.Path, 0o660)
	if err != nil {
		return nil, fmt.Errorf("opening the Broker API's socket (drafts.broker.socket): %w", err)
	}
	return &Server{
		cfg: c, listener: &listener{Listener: l}, rate: rate.NewLimiter(callsPerSecond, maxCalls),
		refusals: rate.Sometimes{Interval: 10 * time.Second},
	}, nil
}

// Run serves until ctx ends, which is no error, or the socket fails.
func (s *Server) Run(ctx context.Context) error {
	g := grpc.NewServer(
		grpc.Creds(handshaker{server: s}),
		workloadapi.Codec(),
		grpc.StreamInterceptor(func(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo,
			handler grpc.StreamHandler) error {
			return s.admit(stream.Context(), func() error { return handler(srv, stream) })
		}),
		grpc.UnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo,
			handler grpc.UnaryHandler) (resp any, err error) {
			err = s.admit(ctx, func() (err error) { resp, err = handler(ctx, req); return err })
			return resp, err
		}),
		grpc.MaxRecvMsgSize(maxMessageBytes),
		grpc.MaxHeaderListSize(8<<10),
		grpc.MaxConcurrentStreams(maxCalls+1), // so that a broker gets our error, and does not wait
		grpc.ConnectionTimeout(handshakeTimeout),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 2 * time.Minute}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
			MinTime: 5 * time.Second, PermitWithoutStream: true,
		}),
	)
	brokerpb.RegisterAPIServer(g, s)
	reflection.Register(g) // Broker Endpoint section 7
	defer g.Stop()
	defer context.AfterFunc(ctx, g.Stop)()
	if err := g.Serve(s.listener); err != nil && ctx.Err() == nil {
		return fmt.Errorf("serving the Broker API on %s: %w", s.cfg.Path, err)
	}
	return nil
}

// admit runs a call if it has the header, comes from a broker, and is within the limits (Broker Endpoint section 6).
func (s *Server) admit(ctx context.Context, call func() error) error {
	if v := metadata.ValueFromIncomingContext(ctx, "broker.spiffe.io"); len(v) != 1 || v[0] != "true" {
		return status.Error(codes.InvalidArgument, "the request lacks the metadata broker.spiffe.io: true")
	}
	c := connOf(ctx)
	if err := c.check(); err != nil {
		return err
	}
	if !slices.Contains(s.cfg.Allow, c.id) {
		s.refusals.Do(func() { s.cfg.Log.Warn("a caller of the Broker API is not allowed", "id", c.id) })
		return status.Errorf(codes.PermissionDenied, "%s is not in the agent's drafts.broker.allow", c.id)
	}
	if err := c.verdict.await(ctx); err != nil {
		s.refusals.Do(func() { s.cfg.Log.Warn("a caller of the Broker API is refused", "id", c.id, "error", err) })
		return err
	}
	defer s.calls.Add(-1)
	if s.calls.Add(1) > maxCalls || !s.rate.Allow() {
		return status.Errorf(codes.Unavailable, "too many Broker API calls (the limits are %d open calls and %d new "+
			"calls per second). Try again later",
			maxCalls, callsPerSecond)
	}
	return call()
}
