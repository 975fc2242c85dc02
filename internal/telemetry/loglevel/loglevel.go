// Package loglevel changes a running process's log level for a limited time, and keeps it from waiting for the reader
// of its log.
package loglevel

import (
	"fmt"
	"io"
	"log/slog"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/redact"
	"countersign.io/countersign/internal/text/errtext"
)

// A change always ends, because a forgotten debug level fills a disk and a forgotten error level hides refusals.
const (
	DefaultFor = 10 * time.Minute
	MaxFor     = 24 * time.Hour
)

// State is the level that applies now.
type State struct {
	Level      string    `json:"level"`
	Configured string    `json:"configured"`
	Until      time.Time `json:"until,omitzero"` // when Configured applies again; zero: it does already
}

func (s State) String() string {
	if s.Until.IsZero() {
		return "logs at level " + s.Level + ", as configured"
	}
	return fmt.Sprintf("logs at level %s until %s, then at %s again",
		s.Level, s.Until.UTC().Format(time.RFC3339), s.Configured)
}

// Switch owns the level of one logger.
type Switch struct {
	Log *slog.Logger

	level      slog.LevelVar
	configured slog.Level
	changes    *slog.Logger // reports changes, whatever the level is
	queue      *Queue       // nil: the log is written directly

	mu    sync.Mutex
	until time.Time
	back  *time.Timer // nil: the configured level applies
}

// New returns a Switch whose Log writes text or JSON to w. If w is a Queue, the log tells of its gaps.
func New(w io.Writer, json bool, configured slog.Level) *Switch {
	queue, _ := w.(*Queue)
	s := &Switch{configured: configured, queue: queue}
	s.level.Set(configured)
	w = redact.Lines(w)
	options := &slog.HandlerOptions{ReplaceAttr: rewordError}
	var all slog.Handler = slog.NewTextHandler(w, options)
	if json {
		all = slog.NewJSONHandler(w, options)
	}
	s.Log, s.changes = slog.New(filter{all, &s.level, s.queue}), slog.New(all)
	if s.queue != nil {
		s.queue.reportWith(func(dropped uint64) {
			s.changes.Warn("log lines were dropped, because standard error was not read", "lines", dropped)
		})
	}
	return s
}

// rewordError gives an error in the log the same words as the command line does.
func rewordError(_ []string, a slog.Attr) slog.Attr {
	if a.Key != "error" {
		return a
	}
	text := a.Value.String()
	if shown := errtext.Reword(text); shown != text {
		return slog.String(a.Key, shown)
	}
	return a
}

// Degraded returns a warning while lines are being dropped. s may be nil.
func (s *Switch) Degraded() []string {
	if s == nil {
		return nil
	}
	if _, lasting := s.queue.drops(); !lasting {
		return nil
	}
	return []string{"log lines are dropped, because nothing is reading standard error. Check journald or the " +
		"container runtime"}
}

// Check returns the level of a name, or an error that wraps identity.ErrInvalid if Set would refuse the arguments.
func Check(name string, d time.Duration) (slog.Level, error) {
	if d < time.Second || d > MaxFor {
		return 0, fmt.Errorf("%w: the duration of a temporary log level must be from 1s to 24h, not %v. For a "+
			"permanent change, set log.level in the configuration",
			identity.ErrInvalid, d)
	}
	for _, l := range []slog.Level{slog.LevelDebug, slog.LevelInfo, slog.LevelWarn, slog.LevelError} {
		if name == nameOf(l) {
			return l, nil
		}
	}
	return 0, fmt.Errorf("%w: log level %.20q: expected debug, info, warn or error", identity.ErrInvalid, name)
}

func nameOf(l slog.Level) string { return strings.ToLower(l.String()) }

// Set applies a level for a time, in place of any earlier change. The configured level ends a change. by names who
// asks, for the log.
func (s *Switch) Set(name string, d time.Duration, by string) (State, error) {
	level, err := Check(name, d)
	if err != nil {
		return State{}, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.reset()
	if level == s.configured {
		s.changes.Info("the configured log level applies again", "log_level", name, "by", by)
		return s.state(), nil
	}
	s.level.Set(level)
	s.until = time.Now().Add(d)
	var back *time.Timer
	back = time.AfterFunc(d, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.back == back { // else it fired while a later change held the lock
			s.reset()
			s.changes.Info("the configured log level applies again", "log_level", nameOf(s.configured))
		}
	})
	s.back = back
	s.changes.Info("the log level was changed", "log_level", name, "for", d.String(), "by", by)
	return s.state(), nil
}

func (s *Switch) reset() {
	if s.back != nil {
		s.back.Stop()
	}
	s.back, s.until = nil, time.Time{}
	s.level.Set(s.configured)
}

// State returns the level that applies now.
func (s *Switch) State() State {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.state()
}

func (s *Switch) state() State {
	return State{Level: nameOf(s.level.Level()), Configured: nameOf(s.configured), Until: s.until}
}
