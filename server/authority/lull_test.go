package authority

import (
	"math"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestOnlyALargeFleetFarFromDrainedGetsALull(t *testing.T) {
	for _, c := range []struct {
		parties int
		svids   uint64
		want    time.Duration
	}{
		{5000, 100_000, 9 * time.Second}, {5000, 30_000, 2 * time.Second}, {5000, 10_000, 0}, {5000, 0, 0},
		{500, math.MaxUint64, 0}, {200_000, math.MaxUint64, 9 * time.Second},
	} {
		if got := (&gate{total: c.parties, svids: c.svids}).lull(); got != c.want {
			t.Errorf("%+v: %v", c, got)
		}
	}
}

// Programs must get their time to settle even if all SVIDs were replaced at the end of a lull.
func TestSVIDsCountAsHeldThroughALull(t *testing.T) {
	a, begin := &identity.Authority{ID: "old"}, time.Now()
	for next, want := range map[time.Duration]time.Duration{
		10 * time.Second: 9 * time.Second, 2 * time.Second: 2 * time.Second, // the latter was woken early
	} {
		s := NewGates(GatesConfig{})
		s.lastHeld(a, gate{total: 5000, svids: 100_000, at: begin})
		if got := s.lastHeld(a, gate{total: 5000, at: begin.Add(next)}).Sub(begin); got != want {
			t.Errorf("none after %v: last held after %v, want %v", next, got, want)
		}
	}
}
