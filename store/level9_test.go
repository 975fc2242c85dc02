package store

import "testing"

// TestLevel9Stays replays testdata/level9, which has commands of all nine levels as release 0.8.0 applied them. It has
// hurried taints, thefts that are reported afterwards, and an upstream's routine keys before and after the level rises.
// If the test fails, make the change depend on a new level, and leave the sample as it is.
func TestLevel9Stays(t *testing.T) { sameAsBefore(t, "level9", 9) }

// Level 9 has added only fields, so a member of 0.8.0 knows the same commands and tables as one of 0.7.0.
func TestLevel9GainsNothing(t *testing.T) { gainsNothing(t, "level9", 9, kindLeftRoot) }
