package clock

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/store/featurelevel"
)

// Members cannot tell a restart from a return to a snapshot of their disks, nor a pause from a return to a snapshot of
// their memory. After a return they would publish a bundle sequence again that agents and partners have left behind. So
// a member that leads after either begins an epoch, before any other write. That raises the sequence to the Unix time
// in microseconds. Changes add one and take far longer than a microsecond, so that is above all published before.

const (
	// longestPause is how far the clock may move between two readings of a member that keeps running.
	longestPause = 3 * checkInterval
	// followTime is how long a member follows a leader before it leaves the raise to that one. A snapshot of the whole
	// cluster has stopped the leader too. So a failover after the restart of one member sends no bundle to the agents.
	followTime = time.Minute
	// sequenceInterval is how soon a leader notices a pause, or repeats a raise that has failed.
	sequenceInterval = 2 * time.Second
)

// resumption tracks whether this member may have been put back in time since the last epoch began.
type resumption struct {
	turn chan struct{} // held while an epoch is begun

	mu       sync.Mutex
	read     time.Time // the last reading of the clock
	due      dueEpoch
	followed time.Duration
}

// dueEpoch is the epoch that this member begins if it leads.
type dueEpoch struct {
	cause epoch.Cause // empty: none
	at    time.Time   // when the member started or went on
	// released says that writes no longer wait for it. jumped says that it has begun, but not by the clock.
	released, jumped bool
}

func (r *resumption) init(cfg Config, now time.Time) {
	r.turn, r.read = make(chan struct{}, 1), now
	switch {
	case cfg.Source.Recovered:
		r.due = dueEpoch{cause: epoch.Recovery, at: now}
	case !cfg.Source.Seen.IsZero():
		r.due = dueEpoch{cause: epoch.Restart, at: now}
	}
}

// observe takes a reading of the clock, and whether another member leads.
func (r *resumption) observe(clock func() time.Time, follows bool) dueEpoch {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := clock()
	passed := now.Sub(r.read)
	r.read = now
	switch {
	case passed > longestPause:
		cause := epoch.Pause
		if r.due.holdsWrites() { // a slow start stays a start
			cause = r.due.cause
		}
		r.due, r.followed = dueEpoch{cause: cause, at: now}, 0
	case !follows:
		r.followed = 0
	default:
		r.followed += max(passed, 0)
		if r.followed > followTime {
			r.due = dueEpoch{}
		}
	}
	return r.due
}

// replace notes the progress of an epoch, unless there has been another pause.
func (r *resumption) replace(old, next dueEpoch) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.due.at.Equal(old.at) {
		r.due = next
	}
}

// due also returns what the state shows to be due, which another leader may have left undone.
func (s *Service) due() dueEpoch {
	due := s.resumed.observe(s.now, false)
	if due.cause != "" {
		return due
	}
	all := s.cfg.State.History().Epochs
	if len(all) == 0 {
		return dueEpoch{cause: epoch.First, released: !s.canBegin()}
	}
	if last := all[len(all)-1]; last.At.IsZero() {
		return dueEpoch{cause: last.Cause, released: true, jumped: true}
	}
	return due
}

// watchResumption is a step of Run.
func (s *Service) watchResumption() {
	s.resumed.observe(s.now, slices.ContainsFunc(s.cfg.Cluster.Members(), func(m peers.MemberStatus) bool {
		return m.Leader && m.ID != s.cfg.MemberID
	}))
}

// leadSequence begins an epoch whenever one is due, until ctx ends.
func (s *Service) leadSequence(ctx context.Context) {
	if s.cfg.Source.Keep == nil {
		return
	}
	task.Task{
		Name: "raise the bundle's sequence",
		Log:  s.cfg.Log, Message: "cannot raise the bundle's sequence number after a start or a pause; retrying",
		Backoff: retry.Backoff{Min: sequenceInterval, Max: sequenceInterval},
	}.Every(ctx, sequenceInterval, s.raiseSequence)
}

// raiseSequence is a step of leadSequence.
func (s *Service) raiseSequence(ctx context.Context) error {
	due := s.due()
	if due.cause == "" || !s.canBegin() {
		return nil
	}
	now, doubt := s.agreedTime(ctx) // without the turn, because writes wait for that
	return cmp.Or(s.inTurn(ctx, func(ctx context.Context) error {
		if s.due() != due { // a write has come first
			return nil
		}
		return s.begin(ctx, due, now)
	}), doubt)
}

// BeforeWrite begins the epoch that is due. The leader must call it before it appends a command. Otherwise that
// command would pass for the lost one with its index, and a revocation would get a mark that stolen SVIDs outrank.
func (s *Service) BeforeWrite(ctx context.Context) error {
	if s.cfg.Source.Keep == nil || ctx.Value(turnKey{}) != nil || !s.due().holdsWrites() {
		return nil
	}
	return s.inTurn(ctx, func(ctx context.Context) error {
		if !s.due().holdsWrites() {
			return nil
		}
		if err := s.cfg.Cluster.ReadBarrier(ctx); err != nil { // the state may still be being rebuilt
			return err
		}
		due := s.due()
		// Below that level, this write raises the level. The epoch stays due, and comes before the next write.
		if !due.holdsWrites() || s.cfg.State.Level() < featurelevel.Epochs {
			return nil
		}
		if !s.canBegin() {
			s.resumed.replace(due, dueEpoch{cause: due.cause, at: due.at, released: true})
			return nil
		}
		asking, cancel := context.WithTimeout(ctx, revocation.AskClocksFor)
		defer cancel()
		now, _ := s.agreedTime(asking) // leadSequence asks again, and reports a failure
		return s.begin(ctx, due, now)
	})
}

func (d dueEpoch) holdsWrites() bool { return d.cause != "" && !d.released }

func (s *Service) canBegin() bool {
	return s.cfg.State.Bundle().Sequence > 0
}

// turnKey marks the context of the writes that begin an epoch.
type turnKey struct{}

// inTurn gives f a context without the values of ctx, among which are the preconditions of another write.
func (s *Service) inTurn(ctx context.Context, f func(context.Context) error) error {
	select {
	case s.resumed.turn <- struct{}{}:
		defer func() { <-s.resumed.turn }()
	case <-ctx.Done():
		return ctx.Err()
	}
	own, cancel := context.WithCancel(context.WithValue(context.Background(), turnKey{}, true))
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	return f(own)
}

// begin takes the agreed time, or zero. A clock that is years ahead would leave the sequence out of the reach of every
// later epoch. Without a time, one jump passes the changes that may have been lost, though not a lost epoch.
func (s *Service) begin(ctx context.Context, due dueEpoch, now time.Time) (err error) {
	if now.IsZero() && due.cause == epoch.Recovery { // an operator is at work, and no other clock is left
		now = s.now()
	}
	switch {
	case now.IsZero() && (due.jumped || due.cause == epoch.First):
	default:
		err = s.cfg.State.BeginEpoch(ctx, epoch.Break{Cause: due.cause, At: now})
	}
	if err != nil {
		return err
	}
	var left dueEpoch
	if now.IsZero() {
		left = dueEpoch{cause: due.cause, at: due.at, released: true, jumped: true}
	}
	s.resumed.replace(due, left)
	return nil
}

// agreedTime returns the majority's time, also if this member's clock differs. Unlike KnownTime it leaves no poll
// behind, which just after an election could hold up other steps.
func (s *Service) agreedTime(ctx context.Context) (time.Time, error) {
	if s.Alone() {
		if s.jumped() != 0 && s.steadyFor() < SettingTime {
			return time.Time{}, errors.New("the system clock has jumped, so this member is waiting to see whether " +
				"the clock is corrected. Check NTP")
		}
		return s.now(), nil
	}
	c, now, err := s.compareClocks(ctx)
	if err != nil {
		return time.Time{}, err
	}
	if c.trustedVoters() == nil {
		return time.Time{}, task.Reported("clock", errors.New("cannot confirm the time, because no majority of the "+
			"members agrees on it"))
	}
	return now.Add(c.ahead()), nil
}
