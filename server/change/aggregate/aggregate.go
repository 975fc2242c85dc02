// Package aggregate collects from all members what checks and previews need, so that every member gives the same
// answer. Like the reports, it asks by peers.Question. findings.go serves checks, and counts.go serves previews.
package aggregate

import (
	"time"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
)

// askTime is how long a member has for its answer.
const askTime = 2 * time.Second

// Config is what a Service needs.
type Config struct {
	peers.Self
	Cluster   peers.Asked
	Workloads Workloads
	// Checks returns the checks for another member. Those with AtEveryMember run in a context of skipmembers.Alone.
	Checks func() []checks.Runnable
	// Probes has the state of this member's outside dependencies.
	Probes *probe.Monitor
}

// Workloads knows the agents that are connected to this member. *push.Service implements it.
type Workloads interface {
	CountHolders(entry string) int
	CountWorkloads(sel []identity.Selector) int
	AgentStatus(agentID string) livesvids.AgentStatus
}

// Service asks the other members, and answers them.
type Service struct {
	memberv1.UnsafeGatherServer
	cfg Config
}

// New starts nothing.
func New(cfg Config) *Service { return &Service{cfg: cfg} }
