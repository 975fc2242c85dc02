// Package workloadapi serves the SPIFFE Workload API on a Unix socket that every process of the node may connect to
// (SPIFFE Workload Endpoint and SPIFFE Workload API standards).
//
// Callers are untrusted. One may open connections endlessly, never read its responses, or send frames as fast as it
// can. The server never waits for one caller while it holds something that another needs. It limits each caller's
// connections and streams, and throttles a caller that causes much work by reading its connections more slowly. See
// Limits.
//
// The identities come from a Source. This package encodes them as the standard specifies.
package workloadapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/sys/unix"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/reflection"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/telemetry/trace"
)

// Source provides the identities. Its updates and bundles are immutable and may be shared between callers. Its errors
// wrap the identity sentinels: ErrDenied if the workload has no identity, ErrUnavailable if that is not known yet. All
// methods return soon after ctx ends.
//
// The first call of attest returns evidence that is at most 30 s old, for a caller that was just checked to be the same
// process. That call is nearly free and serves to find a cached identity. Every further call collects new evidence. The
// Source must wipe each result. An error of attest that wraps attestor.ErrPeerChanged is final.
type Source interface {
	// Updates calls send with the full state at once and again on every change, until ctx ends, send fails,
	// or the workload has no identity any more, and says which. It MUST NOT call send concurrently; send never
	// waits for the caller to read.
	Updates(ctx context.Context, attest attestor.Func, send func(*identity.Update) error) error
	// Current returns the newest state.
	Current(ctx context.Context, attest attestor.Func) (*identity.Update, error)
	// FetchJWT issues or finds JWT-SVIDs for one of the workload's identities, or for all when id is zero. An
	// id that is not the workload's is ErrDenied.
	FetchJWT(ctx context.Context, attest attestor.Func, audience []string, id spiffeid.ID) ([]identity.JWTSVID, error)
	// Revocations returns the revoked SVIDs. It must fail while they are unknown.
	Revocations(context.Context) (*revocation.Set, error)
}

// Attestor collects a caller's evidence. It returns soon after ctx ends, even if the caller's file system blocks. The
// code that calls it owns the Workload and wipes it.
type Attestor interface {
	Attest(context.Context, *attestor.Peer) (*attestor.Workload, error)
}

// Config of a Server. Path, Source and one of Attestor and Pod are required.
type Config struct {
	// Path of the socket: absolute, at the most 107 bytes. A folder that is not there is made, 0755.
	Path string
	// Shared is a second name of the socket, in a folder of its own for containers to mount; empty: none.
	Shared string
	// Mode of the socket; zero means 0777: any process that can reach it may connect, and gets only its own identities.
	Mode     os.FileMode
	Source   Source
	Attestor Attestor
	WIT      WITSource // nil: the WIT-SVID profile answers Unimplemented
	// Pod is for a socket that only one pod can reach. It identifies every caller, at each call, as on a private socket
	// (see Private).
	Pod    attestor.Func
	Limits Limits // zero fields mean DefaultLimits
	Log    *slog.Logger
	Tracer *trace.Tracer // nil: no traces
	// Now is the clock against which JWT-SVIDs are validated and evidence ages; nil means time.Now.
	Now func() time.Time
	// SDSWithoutHeader exempts Envoy's secret discovery service, and no other, from the security header.
	SDSWithoutHeader bool
	// SDSHeaderMissing is called for each SDS call that is rejected for that header. It may be nil, and must not block.
	SDSHeaderMissing func()
	// Members returns the addresses of the members, for programs that call the admin API. It may be nil.
	Members func() []string
}

// Server is one Workload API socket.
type Server struct {
	workload.UnimplementedSpiffeWorkloadAPIServer

	source   Source
	wit      WITSource
	attestor Attestor
	log      *slog.Logger
	tracer   *trace.Tracer
	now      func() time.Time

	sdsWithoutHeader bool
	sdsHeaderMissing func()
	members          func() []string
	logRevoked       rate.Sometimes
	logUnidentified  rate.Sometimes

	listener *listener
	grpc     *grpc.Server // of this socket and of the private ones
	admit    *admission
	views    views
	// stopping ends every stream; it is not a parent of the calls' contexts, which belong to gRPC.
	stopping context.Context
	stop     context.CancelFunc
	// background ends with stopping, and has the values of Run's context. Run sets it, and then closes started.
	background context.Context
	started    chan struct{}

	mu      sync.Mutex
	sockets []*socket // all but the listener's; some may be closed

	shared string

	// Only tests change these, to simulate many callers in one process and to shorten waits.
	identify                                  func(*net.UnixConn) (caller, error)
	handshakeTimeout, callTimeout, checkEvery time.Duration
}

// How long a caller may take, and how much it may send in one piece. All of it is generous: a client that
// meets one of these is broken or hostile.
const (
	maxMessageBytes  = 100 << 10 // a secret of 64 KiB, or its ciphertext in base64, and room
	maxHeaderBytes   = 8 << 10
	streamsPerConn   = 64
	handshakeTimeout = 10 * time.Second // of a connection that sends nothing, or half a preface
	pingAfter        = 2 * time.Minute  // of silence from a client, to check that it is alive and reading
	pingTimeout      = 20 * time.Second
	idleTimeout      = 30 * time.Minute // of a connection without a stream
	callTimeout      = 30 * time.Second // of a call that is no stream, and of an attestation
	drainTimeout     = 3 * time.Second  // for clients to take their last message when the agent stops
)

// New checks the configuration and binds the socket, so that early callers wait in its queue until Run. Errors
// wrap identity.ErrInvalid, or ErrExists when another process listens there. Close undoes it.
func New(c Config) (*Server, error) {
	if c.Source == nil || (c.Attestor == nil) == (c.Pod == nil) {
		return nil, fmt.Errorf(
			"%w: the Workload API's configuration must set Source, and exactly one of Attestor and Pod. This is a "+
				"bug in the calling program",
			identity.ErrInvalid)
	}
	c.Log = cmp.Or(c.Log, slog.New(slog.DiscardHandler))
	if c.Now == nil {
		c.Now = time.Now
	}
	c.Mode = cmp.Or(c.Mode, 0o777)
	limits, err := c.Limits.withDefaults()
	if err != nil {
		return nil, err
	}
	if n := openFiles() / filesPerConn / 2; n < limits.Total.Connections {
		c.Log.Warn("the limit of open files allows fewer Workload API connections than configured",
			"connections", n, "configured", limits.Total.Connections)
		limits.Total.Connections = n
		limits.User.Connections = min(limits.User.Connections, max(1, n/2)) // one user still must not take all
	}
	socket, err := listen(c.Path, c.Mode)
	if err != nil {
		return nil, err
	}
	if info, err := os.Stat(filepath.Dir(c.Path)); err == nil {
		socket.folder = info.Mode().Perm()
	}
	s := &Server{source: c.Source, attestor: c.Attestor, log: c.Log, tracer: c.Tracer, now: c.Now,
		sdsWithoutHeader: c.SDSWithoutHeader,
		sdsHeaderMissing: c.SDSHeaderMissing,
		members:          c.Members,
		identify:         identifyPeer, handshakeTimeout: handshakeTimeout, callTimeout: callTimeout,
		checkEvery: checkEvery}
	s.admit = newAdmission(limits, c.Log)
	s.listener = &listener{socket: socket, server: s}
	if c.Pod != nil {
		s.listener.private = &Private{server: s, attest: c.Pod, who: "pod", socket: socket}
	}
	s.shared, s.wit = c.Shared, c.WIT
	s.logRevoked.First, s.logRevoked.Interval = 5, 10*time.Second
	s.logUnidentified.Interval = time.Minute
	_ = s.share() // Run tries again at once, and reports a failure
	s.started = make(chan struct{})
	s.stopping, s.stop = context.WithCancel(context.Background())
	s.grpc = s.grpcServer()
	return s, nil
}

// openFiles is how many descriptors the process may have open.
func openFiles() int {
	var r unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &r); err != nil {
		return 1024
	}
	return int(min(r.Cur, 1<<20))
}

// Run serves until ctx ends, which is no error, or the socket fails. It then ends every stream with
// Unavailable, waits for at most drainTimeout, and closes what a client still holds on to.
func (s *Server) Run(ctx context.Context) error {
	defer s.Close()
	g := s.grpc
	failed := make(chan error, 1)
	go func() { failed <- g.Serve(s.listener) }()
	background, cancel := context.WithCancel(context.WithoutCancel(ctx))
	context.AfterFunc(s.stopping, cancel)
	s.background = background
	close(s.started)
	var rebinding sync.WaitGroup
	defer rebinding.Wait()
	rebound := retry.NewSignal()
	rebinding.Go(func() { s.rebind(background, rebound) })
	if s.shared != "" {
		rebinding.Go(func() { s.keepShared(background, rebound) })
	}
	var err error
	select {
	case err = <-failed:
		err = fmt.Errorf("serving the Workload API on %s: %w", s.listener.socket.path, err)
	case <-ctx.Done():
	}
	s.stop()
	s.admit.closeConns(func(c *conn) bool { return !c.prefaceSeen.Load() }) // gRPC would wait for the preface of each
	drained := make(chan struct{})
	go func() { g.GracefulStop(); close(drained) }()
	timer := time.NewTimer(drainTimeout)
	defer timer.Stop()
	select {
	case <-drained:
	case <-timer.C:
		s.admit.closeConns(func(*conn) bool { return true })
		g.Stop()
	}
	return err
}

// Close releases the socket and the private sockets. Call it if Run is not called. It is harmless after Run.
func (s *Server) Close() error {
	s.stop()
	s.grpc.Stop()
	if err := s.listener.Close(); err != nil && !errors.Is(err, net.ErrClosed) {
		return fmt.Errorf("closing the Workload API socket: %w", err)
	}
	return nil
}

// Address is what clients put into SPIFFE_ENDPOINT_SOCKET (Workload Endpoint section 4).
func (s *Server) Address() string { return "unix://" + filepath.ToSlash(s.listener.socket.path) }

func (s *Server) grpcServer() *grpc.Server {
	g := grpc.NewServer(
		grpc.Creds(peerCredentials{}),
		grpc.ForceServerCodecV2(newCodec()),
		grpc.InTapHandle(tapCall),
		grpc.StreamInterceptor(s.intercept),
		grpc.MaxRecvMsgSize(maxMessageBytes),
		grpc.MaxHeaderListSize(maxHeaderBytes),
		grpc.MaxConcurrentStreams(streamsPerConn),
		grpc.ConnectionTimeout(s.handshakeTimeout),
		// Windows that do not grow with what a client sends, and small buffers: there may be thousands of
		// connections, and a message is a few KiB.
		grpc.StaticStreamWindowSize(64<<10),
		grpc.StaticConnWindowSize(64<<10),
		grpc.ReadBufferSize(4<<10),
		grpc.WriteBufferSize(8<<10),
		grpc.KeepaliveParams(keepalive.ServerParameters{
			Time: pingAfter, Timeout: pingTimeout, MaxConnectionIdle: idleTimeout,
		}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
			MinTime: 5 * time.Second, PermitWithoutStream: true,
		}),
	)
	g.RegisterService(s.asStreams(workload.SpiffeWorkloadAPI_ServiceDesc), s)
	reflection.Register(g) // Workload Endpoint section 7
	return g
}
