// Package clock decides whether a member may trust its clock. timekeeper.go compares the clock with the machine's
// uptime, and majority.go with the clocks of the other members. epochs.go begins an epoch after a restart or a pause.
package clock

import (
	"context"
	"time"

	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/state"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State     State
	Cluster   Cluster
	Source    Source
	Jumped    func() // called after the clock was set; must not block
	Confirmed func() // called after an operator confirmed the time; must not block
}

// Cluster is the part of the consensus layer that this package uses. peers.View implements it.
type Cluster interface {
	HealthUntil(ctx context.Context, enough func([]peers.MemberHealth) bool) ([]peers.MemberHealth, error)
	Members() []peers.MemberStatus
	TransferLeader(ctx context.Context, id string) error
	// ReadBarrier must return nil only once this member has applied every write that was acknowledged before.
	ReadBarrier(ctx context.Context) error
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	// SweepDue reports whether Sweep would drop an expired record. It must not block.
	SweepDue(now time.Time) bool
	Sweep(ctx context.Context, now time.Time) error
	BeginEpoch(ctx context.Context, b epoch.Break) error
}

// Service is one member's view of the time.
type Service struct {
	cfg Config
	*timekeeper
	resumed resumption
}

// New reads the clock and starts nothing.
func New(cfg Config) *Service {
	s := &Service{cfg: cfg, timekeeper: newTimekeeper(cfg.Source, cfg.Now)}
	s.resumed.init(cfg, s.begun)
	return s
}

// Now returns this member's wall clock time, unchecked.
func (s *Service) Now() time.Time { return s.now() }

// Uptime returns a counter that setting the clock does not affect.
func (s *Service) Uptime() time.Duration { return s.uptime() }
