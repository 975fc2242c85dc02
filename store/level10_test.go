package store

import "testing"

// TestLevel10Stays replays testdata/level10, which has commands of all ten levels as release 0.11.0 applied them. It
// offers the details of leases, entries_after and a deny without its owner both before and after the level rises. If
// the test fails, make the change depend on a new level, and leave the sample as it is.
func TestLevel10Stays(t *testing.T) { sameAsBefore(t, "level10", 10) }

func TestLevel10GainsNothing(t *testing.T) { gainsNothing(t, "level10", 10, kindBackupKey) }
