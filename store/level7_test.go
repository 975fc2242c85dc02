package store

import "testing"

// TestLevel7Stays replays testdata/level7, which has commands of all seven levels as release 0.6.0 applied them. It
// offers an upstream cluster's cross-certificates and revoked keys both before and after the level rises. If the test
// fails, make the change depend on a new level, and leave the sample as it is.
func TestLevel7Stays(t *testing.T) { sameAsBefore(t, "level7", 7) }

// Level 7 has added only fields, so a member of 0.6.0 knows the same commands and tables as one of 0.5.0.
func TestLevel7GainsNothing(t *testing.T) { gainsNothing(t, "level7", 7, kindStranded) }
