// Package authority manages the trust domain's signing authorities. The leader creates them (authorities.go), rotates
// them (rotate.go) once the gates allow it (gate.go), and renews them under an upstream (plan.go). Any member
// serves operators (admin.go, steps.go) and downstream clusters (downstream.go).
//
// The gates read three subpackages: presence knows who is connected, livesvids what is still valid under an authority,
// and rollout whom a new root has reached. Packages downstreams and migration serve downstream clusters and the move
// from SPIRE.
package authority

import (
	"context"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/authority/internal/chaintrial"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/state"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State State
	CA    *ca.CA
	RPC   *rpc.Server
	Clock Clock
	Keys  *Keys
	Gates *Gates
	// Ready must return an error while this member may not issue.
	Ready func() error
	// ReadBarrier is that of peers.Cluster.
	ReadBarrier func(ctx context.Context) error

	// Upstream signs the x509 authority; nil: the leader makes a root.
	Upstream Upstream `part:"optional"`
	Rotating Rotating
	// RootSettle is how long a new root must be in the bundle before it is used; 0: twice the bundle's refresh hint.
	RootSettle time.Duration
	// Probes has the state of this member's outside dependencies.
	Probes *probe.Monitor
	Names  Names
	// SearchLogs passes the matching audit records of all members to take; nil: a dry run names no minted SVID.
	SearchLogs func(ctx context.Context, take func(*audit.Record), queries ...*adminv1.AuditQuery) (gaps []string)
}

// Names holds the settings whose names a new chain must allow.
type Names = chaintrial.Settings

// Rotating says whether authorities are rotated.
type Rotating struct {
	Enabled bool
	Manual  bool // only operators start rotations
	// Quick is for countersign dev, and no setting turns it on. An operator's rotation then replaces SVIDs at once and
	// waits only seconds, unless the operator names deadlines.
	Quick bool
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	authorityMaker
	// PutRotation must fail with identity.ErrPrecondition unless the kind's rotation has revision ifRevision or, for 0,
	// none is under way.
	PutRotation(ctx context.Context, now time.Time, r identity.Rotation, ifRevision uint64) (identity.Rotation, error)
	// TaintAuthority must remove the certificates by which a compromised authority vouches for others.
	TaintAuthority(ctx context.Context, now time.Time, kind identity.AuthorityKind, id string, spread time.Duration,
		compromised bool) error
	// RevokeAuthority must fail with identity.ErrPrecondition for an authority that signs.
	RevokeAuthority(ctx context.Context, now time.Time, kind identity.AuthorityKind, id string) error
	// PutForeign must forget the source if f has no keys or roots.
	PutForeign(ctx context.Context, f identity.Foreign) error
	PutLeftRoot(ctx context.Context, r identity.LeftRoot) error
}

type authorityMaker interface {
	// CreateAuthority must return the active authority of the kind if one exists, whichever member made it.
	CreateAuthority(ctx context.Context, a identity.Authority) (identity.Authority, error)
	PrepareAuthority(ctx context.Context, now time.Time, a identity.Authority) (identity.Authority, error)
	// ActivateAuthority must retire the active authority in the same step. The new one must be prepared or, with back,
	// one that signed before and is not revoked.
	ActivateAuthority(ctx context.Context, now time.Time, kind identity.AuthorityKind, id string, back bool) error
	DropAuthority(ctx context.Context, now time.Time, kind identity.AuthorityKind, id string) error
}

// Clock tells the time and how far it can be trusted. *clock.Service implements it.
type Clock interface {
	stopwatch
	Doubts() []string
	Alone() bool
	// KnownTime must fail unless the time is certain enough for a step that cannot be undone.
	KnownTime(ctx context.Context) (time.Time, error)
	TimeOnRecord(ctx context.Context) time.Time
	TimeToAdd(ctx context.Context) (time.Time, error)
}

// stopwatch measures elapsed time. Setting the clock must not affect it.
type stopwatch interface {
	EventTime(what string, at, now time.Time) (when time.Time, watched bool)
	Observe(what string, at time.Time)
	SinceObserved(what string, at time.Time) time.Duration
	Steady() time.Time
}

// Service serves the Trust and Downstream APIs, and runs the leader's loops for authorities.
type Service struct {
	cfg          Config
	stopping     chan struct{} // closed by Stop
	rotations    rotations
	shown        gateCache
	upstream     upstreamHealth
	upstreamWake retry.Signal // wakes RunUpstream
	downstreams  *downstreams
	trial        *chaintrial.Trial
}

// New starts nothing.
func New(cfg Config) (*Service, error) {
	downstreams, err := newDownstreams()
	if err != nil {
		return nil, err
	}
	s := &Service{
		trial: &chaintrial.Trial{
			Settings: cfg.Names, TrustDomain: cfg.TrustDomain.Name(), State: cfg.State, Now: cfg.Now,
		},
		cfg: cfg, stopping: make(chan struct{}), upstreamWake: retry.NewSignal(), downstreams: downstreams,
		rotations: rotations{
			wake: retry.NewSignal(), problem: map[identity.AuthorityKind]string{},
			waits: map[identity.AuthorityKind]string{}, waiting: map[identity.AuthorityKind]int{},
		},
	}
	return s, nil
}

// Stop ends the streams of operators and downstream clusters. Call it once.
func (s *Service) Stop() {
	close(s.stopping)
	s.downstreams.stop()
}

// WakeRotations makes LeadRotations check for a step that is due.
func (s *Service) WakeRotations() { s.rotations.wake.Notify() }

// WakeUpstream makes RunUpstream check for a step that is due.
func (s *Service) WakeUpstream() { s.upstreamWake.Notify() }

// WakeDownstreams makes the streams of downstream clusters check for a new bundle.
func (s *Service) WakeDownstreams() { s.downstreams.bundle.Notify() }

// Downstreams lists the downstream clusters that this member knows, with their use of the authority. For a JWT
// authority, the leader of a downstream cluster adds its upstream cluster.
func (s *Service) Downstreams(authority string) []livesvids.Party {
	var kind identity.AuthorityKind
	for _, a := range s.cfg.State.Authorities() {
		if a.ID == authority {
			kind = a.Kind
		}
	}
	return append(s.downstreams.parties(kind, s.endedTogether(authority)), s.upstreamParty(authority)...)
}
