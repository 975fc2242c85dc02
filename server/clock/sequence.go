package clock

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/retry"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/server/peers"
)

// Members cannot tell a restart from a return to a snapshot of their disks, nor a pause from a return to a snapshot of
// their memory. After a return they would publish a bundle sequence again that agents and partners have left behind. So
// a member that leads after either raises the sequence to the Unix time in microseconds. Changes add one and take far
// longer than a microsecond, so that is above everything published before.

const (
	// levelSequence is the level from which on no member restores a backup with a sequence in seconds.
	levelSequence = 5
	// longestPause is how far the clock may move between two readings of a member that keeps running.
	longestPause = 3 * checkInterval
	// followTime is how long a member follows a leader before it leaves the raise to that one. A snapshot of the whole
	// cluster has stopped the leader too. So a failover after the restart of one member sends no bundle to the agents.
	followTime = time.Minute
	// sequenceInterval is how soon a leader notices a pause, or repeats a raise that has failed.
	sequenceInterval = 2 * time.Second
)

// resumption tracks whether this member may have been put back in time since the sequence was last raised.
type resumption struct {
	mu       sync.Mutex
	read     time.Time // the last reading of the clock
	at       time.Time // when the member started or went on; zero: no raise is due
	jumped   bool      // the sequence has been raised since then, but not by the clock
	followed time.Duration
}

func (r *resumption) init(cfg Config, now time.Time) {
	if cfg.Source.Keep == nil { // nothing of it outlasts the process
		return
	}
	if r.read = now; !cfg.Source.Seen.IsZero() {
		r.at = now
	}
}

// observe takes a reading of the clock, and whether another member leads. It returns at and jumped.
func (r *resumption) observe(now time.Time, follows bool) (at time.Time, jumped bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	passed := now.Sub(r.read)
	switch r.read = now; {
	case passed > longestPause:
		r.at, r.jumped, r.followed = now, false, 0
	case !follows:
		r.followed = 0
	default:
		if r.followed += max(passed, 0); r.followed > followTime {
			r.at = time.Time{}
		}
	}
	return r.at, r.jumped
}

// raised notes the raise for the resumption at, unless there has been another.
func (r *resumption) raised(at time.Time, byClock bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.at.Equal(at) {
		if r.jumped = true; byClock {
			r.at = time.Time{}
		}
	}
}

// watchResumption is a step of Run.
func (s *Service) watchResumption() {
	s.resumed.observe(s.now(), slices.ContainsFunc(s.cfg.Cluster.Members(), func(m peers.MemberStatus) bool {
		return m.Leader && m.ID != s.cfg.MemberID
	}))
}

// leadSequence raises the sequence whenever that is due, until ctx ends.
func (s *Service) leadSequence(ctx context.Context) {
	for logged := false; s.cfg.Source.Keep != nil; {
		err := s.raiseSequence(ctx)
		if errors.Is(err, errors.ErrUnsupported) {
			return
		}
		if err != nil && !logged && ctx.Err() == nil {
			s.cfg.Log.Warn("cannot raise the bundle's sequence after a start or a pause: trying again", "error", err)
		}
		if logged = err != nil; !retry.Sleep(ctx, sequenceInterval) {
			return
		}
	}
}

// raiseSequence goes by a clock only if that is trusted. One that is years ahead would leave the sequence out of the
// reach of every later raise. Until then, a jump passes the changes that may have been lost, though not a lost raise.
func (s *Service) raiseSequence(ctx context.Context) error {
	r := &s.resumed
	at, jumped := r.observe(s.now(), false)
	if at.IsZero() || s.cfg.State.Level() < levelSequence || s.cfg.State.Bundle().Sequence == 0 {
		return nil
	}
	now, err := s.agreedTime(ctx)
	if err != nil && jumped {
		return err
	}
	to := s.cfg.State.Bundle().Sequence + identity.RecoveredBy
	if err == nil {
		to = max(to, revocation.SequenceAt(now))
	}
	if err := s.cfg.State.RaiseSequence(ctx, to); err != nil {
		return err
	}
	r.raised(at, err == nil)
	return err
}

// agreedTime returns the majority's time, also if this member's clock differs. Unlike KnownTime it leaves no poll
// behind, which just after an election could hold up other steps.
func (s *Service) agreedTime(ctx context.Context) (time.Time, error) {
	if s.Alone() {
		if s.jumped() != 0 && s.steadyFor() < SettingTime {
			return time.Time{}, errors.New("the clock has jumped, and may yet be corrected")
		}
		return s.now(), nil
	}
	began := s.uptime()
	all, err := s.cfg.Cluster.Health(ctx)
	if err != nil {
		return time.Time{}, fmt.Errorf("asking the members for the time: %w", err)
	}
	now := s.now()
	c := s.Compare(all, now, s.uptime()-began)
	if c.trustedVoters() == nil {
		return time.Time{}, errors.New("no majority of the members agrees on the time")
	}
	return now.Add(c.ahead()), nil
}
