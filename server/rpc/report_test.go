package rpc

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

// TestWhereTheReasonIs: a caller is sent to the log only if the line is there, and hears of a flood only in one.
func TestWhereTheReasonIs(t *testing.T) {
	var log bytes.Buffer
	var level slog.LevelVar
	now := time.Now()
	s := newWorld(t).srv
	s.cfg.Log = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: &level}))
	s.cfg.Now = func() time.Time { return now }
	refuse := func() string {
		return s.Report(Caller{Kind: Guest}, "/x", Withhold(identity.ErrDenied, "no")).Error()
	}
	level.Set(slog.LevelWarn)
	if got := refuse(); !strings.Contains(got, "countersign server log-level info") || log.Len() > 0 {
		t.Errorf("at level warn: %s; logged %q", got, &log)
	}
	level.Set(slog.LevelInfo)
	for range strangerBurst {
		if got := refuse(); !strings.Contains(got, "see the member's log") || log.Len() == 0 {
			t.Fatalf("at level info: %s", got)
		}
	}
	if got := refuse(); !strings.Contains(got, "too many such lines") {
		t.Errorf("in a flood: %s", got)
	}
}
