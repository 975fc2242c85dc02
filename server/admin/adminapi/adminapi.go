// Package adminapi serves admins: entries, kube clusters, agents, join tokens, previews and countersign check.
// Package rpc has authorized each call before its handler runs.
package adminapi

import (
	"context"
	"sync/atomic"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/change/aggregate"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/kube/kubejoin"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	Health   Health
	State    State
	Cluster  Cluster
	CA       *ca.CA
	Pods     Pods
	Access   Access
	Clock    Clock
	Push     Push
	Partners Partners
	Planner  *effects.Planner
	Writes   *write.Path
	Joined   *kubejoin.Service
	Gather   *aggregate.Service
	// BackupKey returns the fingerprint of the backup key that a joining member will get, or "".
	BackupKey func() string
	// PlanRemoval must change nothing itself, and must fail unless the caller may remove the member and it is dead.
	PlanRemoval func(ctx context.Context, member string) (remove func() error, _ error)
}

// Cluster is the part of the consensus layer that this package uses. peers.View implements it.
type Cluster interface {
	Health(ctx context.Context) ([]peers.MemberHealth, error)
	Members() []peers.MemberStatus
	ReadBarrier(ctx context.Context) error
	Staleness() time.Duration
}

// Health reports on the member as a whole, and on the agents of all members.
type Health struct {
	Ready    func() error                          // why the member does not issue
	Degraded func() []string                       // what needs attention although it issues
	Checks   func() []checks.Runnable              // what countersign check runs, in order
	Census   func(context.Context) presence.Result // who is connected to which member
}

// Clock tells the time and how far it can be trusted. *clock.Service implements it.
type Clock interface {
	// EntryTime must return the majority's time for an entry that gives power, or fail.
	EntryTime(ctx context.Context, e *identity.Entry) (time.Time, error)
	Uptime() time.Duration
	TimeOnRecord(ctx context.Context) time.Time
}

// Access decides which callers are served. *access.Service implements it.
type Access interface {
	ActiveAgents() []identity.Agent
	CheckAdminSelectors(old, e *identity.Entry) error
}

// Push knows the agents that are connected to this member. *push.Service implements it.
type Push interface {
	AgentStatus(agentID string) livesvids.AgentStatus
	ConnectedAgents() int
}

// Partners knows the federated trust domains. *federations.Service implements it.
type Partners interface {
	EntryWarnings(e *identity.Entry) []string
	TroublesAtLeader(ctx context.Context) []string
}

// Pods verifies the tokens of pods. *kube.Verifier implements it.
type Pods interface {
	// Status must not wait for an API server.
	Status() []kube.Status
}

// Service serves most of the Admin API, and Examine of the Checkup API.
type Service struct {
	cfg     Config
	listing atomic.Pointer[whereabouts] // what the first page of a list of agents learned, for its other pages
}

// New starts nothing.
func New(cfg Config) *Service {
	return &Service{cfg: cfg}
}

// Previews returns the previews of the service's changes.
func (s *Service) Previews() Previews { return Previews{s} }
