package clock

import (
	"testing"
	"time"
)

// Expiry uses the wall clock, because the monotonic clock stops while a machine sleeps.
func TestWallClockAlone(t *testing.T) {
	if now := Now(); now != now.Round(0) {
		t.Errorf("%v has a monotonic reading", now)
	}
}

func TestHalfLifeJitter(t *testing.T) {
	now := time.Now()
	seen := map[time.Duration]bool{}
	for range 1000 {
		at := HalfLife(now, now.Add(time.Hour)).Sub(now)
		if at < 27*time.Minute || at > 33*time.Minute {
			t.Fatalf("renewal at %v", at)
		}
		seen[at.Truncate(10*time.Second)] = true
	}
	if len(seen) < 30 {
		t.Errorf("renewals fall on %d moments only", len(seen))
	}
	for _, life := range []time.Duration{0, -time.Hour, 1} { // must not panic
		HalfLife(now, now.Add(life))
		RetryIn(now, now.Add(life))
		RenewRestored(now.Add(-time.Hour), now.Add(life), now)
	}
}

func TestRestoredRenewalsAreSpread(t *testing.T) {
	now := time.Now()
	seen := map[time.Duration]bool{}
	for range 1000 { // past half-life while the agent was down
		at := RenewRestored(now.Add(-45*time.Minute), now.Add(15*time.Minute), now).Sub(now)
		if at < 0 || at > 6*time.Minute {
			t.Fatalf("renewal in %v", at)
		}
		seen[at.Truncate(10*time.Second)] = true
		if at := RenewRestored(now.Add(-time.Minute), now.Add(59*time.Minute), now).Sub(now); at < 25*time.Minute ||
			at > 33*time.Minute {
			t.Fatalf("renewal in %v of a fresh one", at)
		}
	}
	if len(seen) < 30 {
		t.Errorf("renewals fall on %d moments only", len(seen))
	}
}
