package raft

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	hraft "github.com/hashicorp/raft"
)

// newHCLog is a logger for hashicorp/raft that hands warnings and errors to log, and drops the rest: its
// informational lines tell a developer of raft much and an operator nothing. Nothing is logged above the
// given level (a connection that broke is no error of this member's), nor while quiet says so.
// The library repeats a line at every attempt, so repetitions within repeatAfter are only debug lines.
func newHCLog(log *slog.Logger, top slog.Level, quiet func() bool) hclog.Logger {
	l := hclog.NewInterceptLogger(&hclog.LoggerOptions{Output: io.Discard, Level: hclog.Off})
	l.RegisterSink(&slogSink{log: log, top: top, quiet: quiet})
	return l
}

type slogSink struct {
	log   *slog.Logger
	top   slog.Level
	quiet func() bool

	mu    sync.Mutex
	since time.Time
	said  map[[2]string]bool // since then, by message and peer
}

const repeatAfter = time.Minute

// repeats reports whether a line was logged lately, and notes it.
func (s *slogSink) repeats(msg, peer string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Since(s.since) >= repeatAfter {
		s.since, s.said = time.Now(), map[[2]string]bool{}
	}
	key := [2]string{msg, peer}
	was := s.said[key]
	s.said[key] = true
	return was
}

// Accept implements hclog.SinkAdapter.
func (s *slogSink) Accept(_ string, level hclog.Level, msg string, args ...any) {
	var to slog.Level
	switch level {
	case hclog.Warn:
		to = slog.LevelWarn
	case hclog.Error:
		to = min(slog.LevelError, s.top)
	default:
		return
	}
	if s.quiet != nil && s.quiet() {
		return
	}
	var peer string
	attrs := make([]slog.Attr, 0, len(args)/2)
	for i := 0; i+1 < len(args); i += 2 {
		key, ok := args[i].(string)
		if !ok {
			key = "arg"
		}
		if err, ok := args[i+1].(error); ok && errors.Is(err, hraft.ErrNotLeader) {
			return // a deposed leader whose disk hangs keeps trying to send, and the transport keeps refusing
		}
		if key == "peer" || key == "target" || key == "server-id" { // its failure is no error of this member's
			peer, to = fmt.Sprint(args[i+1]), slog.LevelWarn
		}
		attrs = append(attrs, slog.Any(key, args[i+1]))
	}
	if catchingUp(msg, args) || s.repeats(msg, peer) {
		to = slog.LevelDebug
	}
	s.log.LogAttrs(context.Background(), to, "raft: "+msg, attrs...)
}

// catchingUp reports whether a warning only tells how the leader finds the end of a new member's log. An entry that is
// missing before the end of a log is still a warning, and so is a voter that rejects entries.
func catchingUp(msg string, args []any) bool {
	value := func(key string) any {
		for i := 0; i+1 < len(args); i += 2 {
			if args[i] == key {
				return args[i+1]
			}
		}
		return nil
	}
	switch msg {
	case "failed to get previous log":
		wanted, _ := value("previous-index").(uint64)
		last, ok := value("last-index").(uint64)
		return ok && wanted > last
	case "appendEntries rejected, sending older logs":
		peer, ok := value("peer").(hraft.Server)
		return ok && peer.Suffrage == hraft.Nonvoter
	}
	return false
}
