package task

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

// Some errors differ at every attempt, for example because they name a port or a temporary file. So only the first
// errors of a failure are logged at once, and later ones at most once in logInterval. The limits are generous, because
// the restart of a member alone goes through several errors, and the one that follows may be the real cause.
const (
	loggedAtOnce = 20
	logInterval  = 10 * time.Second
)

// state is what is known about one running task.
type state struct {
	task Task

	mu         sync.Mutex
	backoff    retry.Backoff
	since      time.Time // of the first failure since the task was last healthy; zero while it is healthy
	last       error     // the latest error
	reportedBy string    // the check or note that reports the latest error, if any
	expected   bool      // the latest error is a deliberate wait

	logged   string // the last error that was logged during this failure
	loggedAt time.Time
	warned   bool // this failure was logged as a warning because it lasts
	lines    int  // how many errors were logged during this failure
}

func newState(t Task) *state {
	t.Log = cmp.Or(t.Log, slog.New(slog.DiscardHandler))
	t.Level = cmp.Or[slog.Leveler](t.Level, slog.LevelWarn)
	t.Message = cmp.Or(t.Message, "a background task failed and will be retried")
	backoff := retry.Backoff{Min: cmp.Or(t.Backoff.Min, time.Second), Max: cmp.Or(t.Backoff.Max, time.Minute)}
	return &state{task: t, backoff: backoff}
}

// failed records a failure, and returns the delay before the next attempt.
func (s *state) failed(err error) time.Duration {
	s.mu.Lock()
	if s.since.IsZero() {
		s.since, s.logged, s.lines, s.warned = time.Now(), "", 0, false
	}
	if s.expected { // the time of a deliberate wait does not count
		s.since = time.Now()
	}
	s.last = err
	text := err.Error()
	s.reportedBy, s.expected = marks(err)
	s.reportedBy = cmp.Or(s.reportedBy, s.task.ReportedBy)
	shouldLog := text != s.logged && (s.lines < loggedAtOnce || time.Since(s.loggedAt) >= logInterval)
	level := s.task.Level.Level()
	if level < slog.LevelWarn && s.lasts() && s.reportedBy == "" { // the report sends its reader to the log
		level, shouldLog, s.warned = slog.LevelWarn, shouldLog || !s.warned, true
	}
	if shouldLog {
		s.logged, s.loggedAt = text, time.Now()
		s.lines++
	}
	delay := s.backoff.Next()
	s.mu.Unlock()

	if shouldLog {
		s.task.Log.Log(context.Background(), level, s.task.Message, "task", s.task.Name, "error", err)
	}
	if delayed, ok := errors.AsType[*delayedError](err); ok {
		delay = delayed.delay
	}
	if s.task.Jitter {
		return retry.Jitter(delay)
	}
	return delay
}

func (s *state) healthy() {
	s.mu.Lock()
	wasFailing, warned := !s.since.IsZero(), s.warned
	s.since, s.last = time.Time{}, nil
	s.backoff.Reset()
	s.mu.Unlock()

	if wasFailing {
		level := slog.LevelInfo
		if !warned {
			level = min(level, s.task.Level.Level())
		}
		s.task.Log.Log(context.Background(), level, "a background task has recovered", "task", s.task.Name)
	}
}

// lasts reports whether the task has been failing for at least ReportAfter. The caller holds mu.
func (s *state) lasts() bool {
	return !s.since.IsZero() && !s.expected && time.Since(s.since) >= ReportAfter
}

// failure describes the task if it has been failing for at least ReportAfter.
func (s *state) failure() (Failure, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.lasts() {
		return Failure{}, false
	}
	return Failure{
		Name: s.task.Name, Subject: s.task.Subject, ReportedBy: s.reportedBy,
		For: time.Since(s.since), Error: s.last.Error(), Cause: s.last,
	}, true
}
