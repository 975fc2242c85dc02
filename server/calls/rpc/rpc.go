// Package rpc brings a call from the network to its handler. It accepts connections (listen.go, listenadmin.go),
// identifies the caller (caller.go), and applies the method's row (calls.go): who may call, whether its credential
// counts (doors.go), which role an admin needs, whether the leader must confirm the state, which limit counts, and what
// the audit log records (intercept.go).
//
// It has no handlers and reads no state; it asks a Policy. A stranger is a caller that has not proved to be an agent,
// a member or an admin.
package rpc

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"

	"countersign.io/countersign/api"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/trace"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/authn/scope"
)

// Policy judges callers by the member's state. Its methods run on every call: they must be safe for concurrent use, and
// only Admit may wait for the network. The caller sees their errors, which must wrap an identity sentinel.
type Policy interface {
	// Admit decides whether the credential counts at a door. It must refuse if it cannot tell.
	Admit(ctx context.Context, c Caller, door authn.Door) (authn.Verdict, error)
	// LiveAgent returns the agent's record. It must refuse a banned or evicted agent, and an expired SVID.
	LiveAgent(Caller) (*identity.Agent, error)
	// RoleOf returns the role that the SVID gives now; empty: none.
	RoleOf(Caller) identity.AdminRole
	// RoleFor returns the role that a request needs beyond its method's, and why; empty: none. It must accept nil.
	RoleFor(method string, req any) (need identity.AdminRole, why string)
}

// Audit records decisions. *audit.Log implements it.
type Audit interface {
	// Record must return nil only once the events are durable, because the recorded action takes effect then. Its
	// errors must wrap identity.ErrUnavailable, and it must return within a few seconds whatever happens to a disk.
	Record(ctx context.Context, events ...audit.Event) error
	// Note records an event that nobody waits for, and must not block. It may merely count refusals and failures of
	// one kind, unless the kind is empty.
	Note(kind string, e audit.Event)
}

// Config is what a Server needs.
type Config struct {
	Policy Policy
	Audit  Audit
	// ReadBarrier must return nil only once this member has applied every write that was acknowledged before.
	ReadBarrier func(context.Context) error
	// AdmitChange must refuse while the cluster's feature level is too low for this member to make changes.
	AdmitChange func(context.Context) error
	Revision    func() uint64 // of this member's state, for the record of a change
	// Stored returns the SPIFFE IDs and patterns of the stored object that an admin's request refers to. found is
	// false if it refers to an object that this member does not have. It must not block.
	Stored func(method string, req any) (names []string, found bool)
	// Scoped has a rule for each method that an admin may call with a role in a scope.
	Scoped   map[string]scope.Rule
	Limits   Limits
	Operator func(uid uint32) bool `part:"optional"` // who may use the admin socket; nil: root and this process's user
	Now      func() time.Time
	Log      *slog.Logger
	Tracer   *trace.Tracer `part:"optional"` // nil: no traces
	Timer    Timer         `part:"optional"` // nil: nothing is timed
}

// Server has one gRPC server for each class of connection, all behind the same interceptors. Its owner registers the
// services and calls Serve on each.
type Server struct {
	Agents, Guests, Admins, Candidates GRPC // for the Listener's methods of the same names
	Socket                             GRPC // for ListenAdmin

	cfg              Config
	limits           *limits
	verifying        chan struct{} // one element for each token of a stranger that is being verified
	refusals, faults *lineLimit    // bound the log lines that strangers cause
	requestPrefix    string        // of the call IDs of this run
	requestCount     atomic.Uint64
	byCode           [lastCode + 1]atomic.Uint64 // counts refusals
	byReason         [identity.Refusals]atomic.Uint64
}

const (
	// MaxGuestMessage is a stranger's largest message, in bytes: a token and a key, or a chain of certificates.
	MaxGuestMessage = 64 << 10
	maxAgentMessage = 4 << 20 // 50 requests with the largest tokens and selectors are 2.5 MiB
	// GuestGrace is how long a guest's call may go on after its connection has reached the maximum age.
	GuestGrace = 30 * time.Second
	// firstFrame is how long a connection has to start speaking HTTP/2.
	firstFrame = 10 * time.Second
	// stopTime is how long calls have to end when the member stops.
	stopTime = 5 * time.Second
)

// New checks the configuration and starts nothing.
func New(cfg Config) (*Server, error) {
	if cfg.Policy == nil || cfg.Audit == nil || cfg.ReadBarrier == nil || cfg.AdmitChange == nil ||
		cfg.Revision == nil || cfg.Now == nil || cfg.Log == nil {
		return nil, fmt.Errorf("%w: cannot create the gRPC server, because Policy, Audit, ReadBarrier, AdmitChange, "+
			"Revision, Now or Log is not set. This is a bug in the calling program", identity.ErrInvalid)
	}
	if cfg.Operator == nil {
		cfg.Operator = rootOrSelf
	}
	limits, err := newLimits(cfg.Limits)
	if err != nil {
		return nil, err
	}
	s := &Server{cfg: cfg, limits: limits, refusals: newLineLimit(), faults: newLineLimit()}
	s.verifying = make(chan struct{}, MaxVerifications)
	s.requestPrefix = rand.Text()[:10] + "-"
	window := []grpc.ServerOption{grpc.StaticStreamWindowSize(api.Window), grpc.StaticConnWindowSize(api.Window)}
	s.Socket = s.newGRPC(localPeer{operator: cfg.Operator}, maxAgentMessage, 256, keepalive.ServerParameters{},
		append(window, grpc.ReadBufferSize(4<<10))...)
	// Each call has a timeout of its own, so every connection's table of headers would fill up with those.
	noHeaderTable := grpc.HeaderTableSize(0)
	s.Agents = s.newGRPC(handshaken{}, maxAgentMessage, 256, keepalive.ServerParameters{
		Time: 30 * time.Second, Timeout: 10 * time.Second,
	}, append(window, grpc.InTapHandle(onlyAttest), noHeaderTable)...)
	// An admin's connection ends now and then, between calls, so that a former admin comes back as a candidate.
	s.Admins = s.newGRPC(handshaken{}, maxAgentMessage, 64, keepalive.ServerParameters{
		MaxConnectionIdle: time.Minute, MaxConnectionAge: 5 * time.Minute,
		Time: 30 * time.Second, Timeout: 10 * time.Second,
	}, window...)
	// Strangers get little memory and little time.
	brief := func(grace time.Duration) keepalive.ServerParameters {
		return keepalive.ServerParameters{
			MaxConnectionIdle: 10 * time.Second, MaxConnectionAge: time.Minute, MaxConnectionAgeGrace: grace,
			Time: 10 * time.Second, Timeout: 5 * time.Second,
		}
	}
	// A sidecar needs three streams: one for updates, one to ask for this member's health, and one for its calls.
	s.Guests = s.newGRPC(handshaken{}, MaxGuestMessage, 3, brief(GuestGrace), grpc.StatsHandler(wiper{}))
	s.Candidates = s.newGRPC(handshaken{}, MaxGuestMessage, 2, brief(firstFrame))
	return s, nil
}

func (s *Server) newGRPC(creds credentials.TransportCredentials, maxMessage int, maxStreams uint32,
	ka keepalive.ServerParameters, more ...grpc.ServerOption) GRPC {
	return GRPC{grpc.NewServer(append([]grpc.ServerOption{
		grpc.ReadBufferSize(0), // TLS has a buffer already, and a second one for each agent would add up
		grpc.Creds(creds),
		grpc.MaxRecvMsgSize(maxMessage),
		grpc.MaxConcurrentStreams(maxStreams),
		grpc.MaxHeaderListSize(16 << 10),
		grpc.ConnectionTimeout(firstFrame),
		grpc.KeepaliveParams(ka),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
			MinTime: 5 * time.Second, PermitWithoutStream: true,
		}),
		grpc.UnaryInterceptor(s.unary),
		grpc.StreamInterceptor(s.stream),
	}, more...)...)}
}

// GRPC is the gRPC server of one class of connection.
type GRPC struct{ *grpc.Server }

// Stop closes the listeners, gives running calls a few seconds, and then cancels them.
func (s *Server) Stop() {
	var wg sync.WaitGroup
	for _, srv := range []GRPC{s.Agents, s.Guests, s.Socket, s.Admins, s.Candidates} {
		wg.Go(func() {
			t := time.AfterFunc(stopTime, srv.Stop)
			defer t.Stop()
			srv.GracefulStop()
		})
	}
	wg.Wait()
}
