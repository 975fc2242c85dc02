package authority

import (
	"fmt"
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
	a, begin, s := &identity.Authority{ID: "old"}, time.Now(), NewGates(GatesConfig{})
	for _, c := range []struct {
		what     string
		at, want time.Duration
		svids    uint64
	}{
		{"a lull begins", 0, 9 * time.Second, 100_000},
		{"a status while agents move", 3 * time.Second, 9 * time.Second, 10},
		{"a status that finds none", 4 * time.Second, 9 * time.Second, 0},
		{"the lull is over", 10 * time.Second, 9 * time.Second, 0},
		{"one is back", 11 * time.Second, 11 * time.Second, 1},
		{"the clock was set back", -time.Hour, -time.Hour, 0},
	} {
		if got := s.lastHeld(a, gate{total: 5000, svids: c.svids, at: begin.Add(c.at)}).Sub(begin); got != c.want {
			t.Errorf("%s: last held at %v, want %v", c.what, got, c.want)
		}
	}
}

func TestNoLullPassesADeadline(t *testing.T) {
	r := newRotor(t)
	old := r.toRevokeQuietly()
	for i := range 600 {
		r.Node(fmt.Sprint("away-", i))
	}
	r.says(r.connect(r.Node("a")), used(old.ID, 100_000, time.Time{}))
	rotation := identity.Rotation{
		Kind: x509Kind, Old: old.ID, Phase: identity.RotationRevoke, PhaseAt: r.Now, UseDeadline: time.Hour,
	}
	if lull, err := r.srv.rotateRevoke(t.Context(), rotation); lull == 0 || err != nil {
		t.Errorf("an hour before it: %v, %v", lull, err)
	}
	r.Now = r.Now.Add(time.Hour - longestPoll)
	if lull, err := r.srv.rotateRevoke(t.Context(), rotation); lull != 0 || err != nil {
		t.Errorf("just before it: %v, %v", lull, err)
	}
}
