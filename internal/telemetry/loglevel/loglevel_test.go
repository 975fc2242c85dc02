package loglevel

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

func TestLevelFallsBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		s := New(&out, false, slog.LevelWarn)
		derived := s.Log.With("part", "raft").WithGroup("g")
		set := func(level string, d time.Duration) {
			if _, err := s.Set(level, d, "uid 0"); err != nil {
				t.Fatal(err)
			}
		}
		after := func(d time.Duration, level string) {
			t.Helper()
			time.Sleep(d)
			synctest.Wait()
			if got := s.State(); got.Level != level || got.Until.IsZero() != (level == "warn") ||
				derived.Enabled(t.Context(), slog.LevelDebug) != (level == "debug") {
				t.Errorf("%v, want %s", got, level)
			}
		}
		after(0, "warn")
		set("debug", time.Minute)
		derived.Debug("a detail")
		after(59*time.Second, "debug")
		set("error", time.Hour) // the first change's end no longer counts
		after(time.Minute, "error")
		after(time.Hour, "warn")
		set("debug", time.Hour)
		set("warn", time.Hour)
		after(0, "warn")
		for _, want := range []string{"a detail", `log_level=error for=1h0m0s by="uid 0"`, "applies again"} {
			if !strings.Contains(out.String(), want) {
				t.Errorf("the log lacks %q:\n%s", want, &out)
			}
		}
	})
}

func TestBadChangesChangeNothing(t *testing.T) {
	var out strings.Builder
	s := New(&out, true, slog.LevelInfo)
	for level, d := range map[string]time.Duration{
		"": time.Minute, "DEBUG": time.Minute, "debug-4": time.Minute, "debug": 0, "warn": -1, "error": MaxFor + 1,
	} {
		if _, err := s.Set(level, d, "x"); !errors.Is(err, identity.ErrInvalid) || s.State().Level != "info" {
			t.Errorf("%q for %v: %v", level, d, err)
		}
	}
}

func TestOnlyErrorsAreReworded(t *testing.T) {
	const frozen = "the join has lapsed"
	var out strings.Builder
	New(&out, false, slog.LevelInfo).Log.Warn("failed", "error", errors.New(frozen), "note", frozen)
	want := `error="the members' access to the Kubernetes cluster is no longer valid" note="the join has lapsed"`
	if !strings.Contains(out.String(), want) {
		t.Errorf("logged %q, want it to contain %q", out.String(), want)
	}
}
