package rpc

import (
	"bytes"
	"errors"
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
	if got := refuse(); !strings.Contains(got, "rate-limiting such log lines") {
		t.Errorf("in a flood: %s", got)
	}
}

func TestOnlyAdminsAreToldWhatFailed(t *testing.T) {
	s, cause := newWorld(t).srv, errors.New("asking Vault: it is sealed")
	for kind, told := range map[Kind]bool{
		Local: true, Remote: true, Member: true, Guest: false, Workload: false, Agent: false,
	} {
		if got := s.Report(Caller{Kind: kind}, "/x", cause); strings.Contains(got.Error(), "Vault") != told {
			t.Errorf("%v is told: %v", kind, got)
		}
		if got := s.Report(Caller{Kind: kind}, "/x", Withhold(cause, "no")); strings.Contains(got.Error(), "Vault") {
			t.Errorf("%v is told what was withheld: %v", kind, got)
		}
	}
}
