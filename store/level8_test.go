package store

import (
	"testing"

	"countersign.io/countersign/store/bundlesize"
)

// TestLevel8Stays replays testdata/level8, which has commands of all eight levels as release 0.7.0 applied them. It
// offers a left root both before and after the level rises, and stores a large federated bundle. If the test fails,
// make the change depend on a new level, and leave the sample as it is.
func TestLevel8Stays(t *testing.T) { sameAsBefore(t, "level8", 8) }

func TestLevel8GainsNothing(t *testing.T) { gainsNothing(t, "level8", 8, kindLeftRoot) }

// The sample is too small to reach this limit, but all members must apply the same one.
func TestLevel8LimitStays(t *testing.T) {
	if want := 3 << 20; bundlesize.MaxTotal != want {
		t.Errorf("MaxTotal = %d, want %d as in 0.7.0: another limit needs a new level", bundlesize.MaxTotal, want)
	}
}
