package secrets

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi/secrets"
)

func TestSpreadCoversItsWindow(t *testing.T) {
	now, minutes := time.Now(), map[time.Duration]bool{}
	for range 1000 {
		p := newSpreader(5*time.Minute, false)
		p.last["short"] = heldVersion{expires: now.Add(time.Second)}
		p.delay("a", now)
		first := p.due
		minutes[first.Sub(now).Truncate(time.Minute)] = true
		p.delay("b", now)
		if p.due != first {
			t.Fatalf("a second change moved the restart from %v to %v", first, p.due)
		}
		p.delay("short", now)
		if p.due.After(p.last["short"].expires) {
			t.Fatalf("the restart is due at %v, after the old version's expiry", p.due)
		}
	}
	if len(minutes) != 5 || minutes[5*time.Minute] {
		t.Errorf("restarts fell into the minutes %v, want each of the first five", minutes)
	}
}

func TestSpreadDelaysAVersionButNoWithdrawal(t *testing.T) {
	for stoppedBy, spread := range map[string]time.Duration{"a": time.Millisecond, "b": 1e6 * time.Hour} {
		s, updates, _, err := start(t, Flags{Env: []string{"a=A", "b=B"}, OnChange: "exit", Spread: spread},
			value("a", "one"), value("b", "one"))
		if err != nil {
			t.Fatal(err)
		}
		updates <- value("a", "two")
		if stoppedBy == "b" {
			updates <- withdrawn("b", codes.PermissionDenied)
		}
		<-s.Stopping()
		if err := s.Close(); !strings.Contains(err.Error(), "secret "+stoppedBy+" ") {
			t.Errorf("with --spread %v: %v, want a stop for secret %s", spread, err, stoppedBy)
		}
	}
}

func TestARestartWaitsForTheEndOfAnError(t *testing.T) {
	now, p := time.Now(), newSpreader(time.Minute, true)
	p.noteError(secrets.State{Name: "bad", Err: identity.ErrUnavailable}, now)
	p.delay("a", now)
	if due, ok := p.next(); ok {
		t.Errorf("the restart is due at %v, want none while a secret has an error", due)
	}
	cured, expiry := now.Add(time.Hour), now.Add(2*time.Hour)
	p.last["b"] = heldVersion{expires: expiry}
	p.delay("b", now)
	if due, ok := p.next(); !ok || !due.Equal(expiry) {
		t.Errorf("the restart is due at %v, want it at the old version's expiry", due)
	}
	p.noteError(secrets.State{Name: "bad"}, cured)
	if due, ok := p.next(); !ok || due.Before(cured) || due.After(cured.Add(time.Minute)) {
		t.Errorf("the restart is due at %v, want it within a minute after %v", due, cured)
	}
}

func TestSpreadNeedsAReaction(t *testing.T) {
	_, err := parse(Flags{Env: []string{"a=A"}, OnChange: "warn", Spread: time.Minute})
	if !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("--spread without --on-change: %v, want a refusal", err)
	}
}

func TestStopNamesTheDestroyedSecret(t *testing.T) {
	s, err := parse(Flags{Env: []string{"a=A", "b=B"}, OnChange: "exit", Spread: 1e6 * time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	s.reactions["a"].spread.delay("a", time.Now())
	s.reactions["b"].spread.delay("b", time.Now())
	ctx, cancel := context.WithCancel(t.Context())
	s.cancel = cancel
	s.running.Go(func() { s.keep(ctx, nil) })
	s.replacedEnded <- "b"
	if err := s.Close(); err == nil || !strings.Contains(err.Error(), "secret b ") {
		t.Errorf("Close() = %v, want a stop for secret b", err)
	}
}
