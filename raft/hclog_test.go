package raft

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	hraft "github.com/hashicorp/raft"
)

func TestCatchingUpIsNoWarning(t *testing.T) {
	const lacks, rejected = "failed to get previous log", "appendEntries rejected, sending older logs"
	for name, c := range map[string]struct {
		msg   string
		args  []any
		warns bool
	}{
		"a short log":       {lacks, []any{"previous-index", uint64(13), "last-index", uint64(0)}, false},
		"a hole in the log": {lacks, []any{"previous-index", uint64(13), "last-index", uint64(20)}, true},
		"a new member":      {rejected, []any{"peer", hraft.Server{Suffrage: hraft.Nonvoter}}, false},
		"a voter":           {rejected, []any{"peer", hraft.Server{Suffrage: hraft.Voter}}, true},
		"anything else":     {"failed to contact", nil, true},
	} {
		var text strings.Builder
		newHCLog(slog.New(slog.NewTextHandler(&text, nil)), slog.LevelError, nil).Warn(c.msg, c.args...)
		if strings.Contains(text.String(), "level=WARN") != c.warns {
			t.Errorf("%s: logged %q, want a warning: %t", name, &text, c.warns)
		}
	}
}

func TestLibraryLinesAreNotRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var text strings.Builder
		log := newHCLog(slog.New(slog.NewTextHandler(&text, nil)), slog.LevelError, nil)
		for range 90 {
			log.Error("failed to heartbeat to", "peer", "m2")
			log.Error("failed to heartbeat to", "peer", "m3")
			log.Error("failed to commit logs")
			time.Sleep(time.Second)
		}
		for _, part := range []string{"peer=m2", "peer=m3", "level=ERROR"} {
			if n := strings.Count(text.String(), part); n != 2 {
				t.Errorf("%d lines with %s, want one for each minute:\n%s", n, part, &text)
			}
		}
	})
}

func TestLossOfTheLeaderIsLoggedOnce(t *testing.T) {
	var text strings.Builder
	l, now := leaderless{log: slog.New(slog.NewTextHandler(&text, nil)), spawn: func(f func()) { f() }}, time.Now()
	for _, c := range []struct {
		leader  string
		seconds int
		want    string
	}{
		{"", 20, ""}, {"m1", 1, ""}, {"", 3, ""}, {"m2", 1, ""}, // a start, and a failover
		{"", 100, "cannot reach a leader"}, {"m3", 100, "a leader again"},
	} {
		text.Reset()
		for range c.seconds {
			now = now.Add(time.Second)
			l.observe(c.leader, now)
		}
		if !strings.Contains(text.String(), c.want) || strings.Count(text.String(), "\n") != min(len(c.want), 1) {
			t.Errorf("%+v: logged %q", c, &text)
		}
	}
}
