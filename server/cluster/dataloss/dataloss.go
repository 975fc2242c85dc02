// Package dataloss compares what agents have seen with the cluster's epochs. It records a loss for check, and begins an
// epoch for an agent that is ahead of the whole cluster.
//
// This acts on an agent's word. An epoch grants nothing, and a lie buys a warning and one bounded jump in followPause.
package dataloss

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"sync"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/state"
)

const (
	followPause = 10 * time.Minute
	retryMost   = 10 * time.Second
	// An agent is believed up to maxLead ahead of the clock, or maxJump ahead of the cluster.
	maxLead = time.Hour
	maxJump = 16 * identity.RecoveredBy
)

var errPaused = errors.New("an agent has seen newer data than the CA cluster has, so recent changes may have been " +
	"lost. To see what to do, run: `countersign check`")

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	BeginEpoch(ctx context.Context, b epoch.Break) error
	ReportLoss(ctx context.Context, l epoch.Loss) error
}

// Config is what a Service needs.
type Config struct {
	State       State
	ReadBarrier func(context.Context) error
	Now         func() time.Time
	Uptime      func() time.Duration
	Log         *slog.Logger
}

// Service is one member's part.
type Service struct {
	cfg  Config
	wake retry.Signal

	mu sync.Mutex
	// pending outlasts an agent's stream, because the agent forgets a lost position once it follows the new epoch.
	pending map[string]claim // by agent

	pausedUntil time.Duration // an uptime; Run owns it
}

// New starts nothing.
func New(cfg Config) *Service {
	return &Service{cfg: cfg, wake: retry.NewSignal(), pending: map[string]claim{}}
}

// claim is what an agent says that it has seen.
type claim struct {
	seen    epoch.Position
	highest epoch.Position // see narrow
	mark    revocation.Mark
}

// step is what a claim calls for.
type step struct {
	seen           epoch.Position
	lost           bool // the epochs show it
	report, follow bool
}

func (s *Service) plan(h epoch.History, c claim) step {
	p := step{seen: c.seen}
	fate, next := h.Judge(p.seen)
	if fate != epoch.Lost && fate != epoch.Ahead {
		p.seen = narrow(h, c.highest)
		fate, next = h.Judge(p.seen)
	}
	p.lost = fate == epoch.Lost
	p.report = p.lost && next.Loss.Agent == ""
	// Agents and proxies take only a jump of the sequence for a new epoch.
	tooClose := p.lost && !identity.Recovered(p.seen.Sequence, h.Now.Sequence)
	ahead := fate == epoch.Ahead || tooClose || c.mark > h.Mark
	latest := revocation.SequenceAt(s.cfg.Now().Add(maxLead))
	believed := p.seen.Sequence <= max(latest, h.Now.Sequence+maxJump) &&
		c.mark <= max(revocation.MarkOfSequence(latest), h.Mark+maxJump)
	p.follow = ahead && believed && len(h.Epochs) > 0 // package presence reports the agents that are not believed
	return p
}

// Hear takes an agent's Hello. It does not block.
func (s *Service) Hear(agent string, hello *nodev1.Hello) {
	c := claim{
		seen:    epoch.Position{Sequence: hello.GetSeenSequence(), Revision: hello.GetSeenRevision()},
		highest: epoch.Position{Sequence: hello.GetBundleSequence(), Revision: hello.GetRevision()},
		mark:    revocation.Mark(hello.GetHighestMark()),
	}
	if p := s.plan(s.cfg.State.History(), c); p.report || p.follow {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.pending[agent] = c
		s.wake.Notify()
	}
}

// Run settles the claims until ctx ends.
func (s *Service) Run(ctx context.Context) {
	settle := func(ctx context.Context) (time.Duration, error) {
		err := s.settleAll(ctx)
		if errors.Is(err, errPaused) { // the pause is deliberate, so it is no failure
			return retryMost, nil
		}
		return 0, cmp.Or(err, task.ErrFinished)
	}
	// The signal is not the task's Wake, because agents could then end its backoff as often as they like.
	for retry.SleepOrWake(ctx, task.OnWake, s.wake) {
		task.Task{
			Name: "check agent reports for a rollback of the cluster",
			Log:  s.cfg.Log, Level: slog.LevelDebug,
			Message: "cannot check agent reports for a rollback of the cluster: trying again",
			Backoff: retry.Backoff{Min: 200 * time.Millisecond, Max: retryMost},
		}.Repeat(ctx, settle)
	}
}

func (s *Service) settleAll(ctx context.Context) (paused error) {
	s.mu.Lock()
	claims := maps.Clone(s.pending)
	s.mu.Unlock()
	if err := s.cfg.ReadBarrier(ctx); err != nil { // it may be only this member that lags
		return err
	}
	for agent, c := range claims {
		switch err := s.settle(ctx, agent, c); {
		case errors.Is(err, errPaused):
			paused = err
		case err != nil:
			return err
		default:
			s.mu.Lock()
			if s.pending[agent] == c {
				delete(s.pending, agent)
			}
			s.mu.Unlock()
		}
	}
	return paused
}

func (s *Service) settle(ctx context.Context, agent string, c claim) error {
	before := s.cfg.State.History()
	p, paused := s.plan(before, c), s.cfg.Uptime() < s.pausedUntil
	switch {
	case !p.report && !p.follow:
		return nil
	case !p.report && paused:
		return errPaused
	}
	// 1. Report it. Like any write, this makes the leader begin an epoch that is due, which may settle the rest.
	loss := epoch.Loss{Agent: agent, Seen: p.seen, At: s.cfg.Now()}
	if err := s.cfg.State.ReportLoss(ctx, loss); err != nil {
		return fmt.Errorf("cannot record an agent's report that the cluster may have lost data (%w). Recording is "+
			"retried automatically", err)
	}
	h := s.cfg.State.History()
	if identity.Recovered(before.Now.Sequence, h.Now.Sequence) {
		p = s.plan(h, c)
	}
	if fate, next := h.Judge(p.seen); fate == epoch.Lost && next.Loss.Agent == agent {
		s.log(next)
	}
	switch {
	case !p.follow:
		return nil
	case paused:
		return errPaused
	}
	// 2. Go on above the agent. The leader adds an epoch with the agreed time.
	b := epoch.Break{Cause: epoch.Rollback, Sequence: p.seen.Sequence, Mark: c.mark}
	if !p.lost {
		b.Loss = loss
	}
	if err := s.cfg.State.BeginEpoch(ctx, b); err != nil {
		return fmt.Errorf("cannot record that the cluster has lost recent changes: %w", err)
	}
	s.pausedUntil = s.cfg.Uptime() + followPause
	if !p.lost {
		s.log(epoch.Epoch{Cause: b.Cause, Previous: h.Now, Loss: loss})
	}
	return nil
}
