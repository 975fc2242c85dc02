// Package downstreams passes revocations from a cluster to its downstream clusters, the sites. serve.go is the
// upstream's end, follow.go the site's, and report.go asks the sites who enforces a revocation. Only those counts
// travel upwards, so a site has no say in what the upstream refuses.
package downstreams

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/state"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State   State
	Cluster peers.Asked
	Ready   func() error
	// Downstreams is that of rollout.List.
	Downstreams func(now time.Time) (ids []string, expired bool)

	// Connect is that of upstream.Countersign; nil: this cluster is no site, and needs none of the rest.
	Connect    func(context.Context, func(grpc.ClientConnInterface) error) error `part:"optional"`
	AdminRoles map[spiffeid.ID]identity.AdminRole
	Enforcers  func(ctx context.Context, revision uint64) livesvids.Enforcers // that of intentions.Service
	Record     func(context.Context, ...audit.Event) error
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	AdoptRevocations(context.Context, []revocation.Record) error
}

// Service is both ends. The interceptor admits its callers. Apply, Stop, Examine and RunLeader do nothing on a nil
// Service.
type Service struct {
	downstreamv1.UnsafeRevocationsServer
	memberv1.UnsafeSitesServer
	cfg     Config
	started time.Time

	changed retry.Broadcast // the state has changed
	review  retry.Signal    // the admins or the adopted records may have changed
	stopped chan struct{}
	stop    sync.Once

	following atomic.Bool // this member has adopted the upstream's set, and its stream is open
	// interrupted is when this member started, or last stopped following.
	interrupted atomic.Pointer[time.Time]

	mu    sync.Mutex
	links map[string][]*link   // by the site's ID
	left  map[string]time.Time // when each site's last reconnectTime began
}

// New starts nothing.
func New(cfg Config) *Service {
	s := &Service{
		cfg: cfg, started: time.Now(), review: retry.NewSignal(), stopped: make(chan struct{}),
		links: map[string][]*link{}, left: map[string]time.Time{},
	}
	s.interrupted.Store(new(time.Now()))
	return s
}

// Apply takes changes of the state.
func (s *Service) Apply(changes []identity.Change) {
	s.changed.Notify()
	powerful := func(e *identity.Entry) bool { return e != nil && e.Powerful() }
	if slices.ContainsFunc(changes, func(c identity.Change) bool {
		return c.Reset || powerful(c.OldEntry) || powerful(c.NewEntry)
	}) {
		s.review.Notify()
	}
}

// Stop ends the sites' streams.
func (s *Service) Stop() {
	s.stop.Do(func() { close(s.stopped) })
}

// await returns when the state meets the condition, or with the error of ctx.
func (s *Service) await(ctx context.Context, met func() bool) error {
	for {
		changed := s.changed.Changed()
		if met() {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
