package secrets

import (
	"errors"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/identity"
)

func TestSpreadCoversItsWindow(t *testing.T) {
	now, minutes := time.Now(), map[time.Duration]bool{}
	for range 1000 {
		p := spreader{over: 5 * time.Minute, expires: map[string]time.Time{"short": now.Add(time.Second)}}
		p.delay("a", now)
		first := p.due
		minutes[first.Sub(now).Truncate(time.Minute)] = true
		p.delay("b", now)
		if p.due != first {
			t.Fatalf("a second change moved the restart from %v to %v", first, p.due)
		}
		p.delay("short", now)
		if p.due.After(p.expires["short"]) {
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
		sig := <-s.Orders()
		if err := s.Close(); sig != unix.SIGTERM || !strings.Contains(err.Error(), "secret "+stoppedBy+" ") {
			t.Errorf("with --spread %v: %v and %v, want a stop for secret %s", spread, sig, err, stoppedBy)
		}
	}
}

func TestSpreadNeedsAReaction(t *testing.T) {
	_, err := parse(Flags{Env: []string{"a=A"}, OnChange: "warn", Spread: time.Minute})
	if !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("--spread without --on-change: %v, want a refusal", err)
	}
}
