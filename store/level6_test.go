package store

import (
	"testing"

	"countersign.io/countersign/identity/epoch"
)

// TestLevel6Stays replays testdata/level6, which has commands of all six levels as release 0.5.0 applied them. If it
// fails, members of two releases would build different states from one log. Make the change depend on a new level, and
// leave the sample as it is.
func TestLevel6Stays(t *testing.T) { sameAsBefore(t, "level6", 6) }

// A member of 0.5.0 stops at a command or a kind of record that it does not know, and a replay cannot notice one that
// was added. The sample has every command of that release.
func TestLevel6GainsNothing(t *testing.T) { gainsNothing(t, "level6", 6, kindStranded) }

func gainsNothing(t *testing.T, sample string, level uint32, lastKind kind) {
	released := map[string]bool{}
	log, _ := writtenLog(t, sample)
	for _, e := range log {
		released[must[command](t)(decodeCommand(e.Data)).Type] = true
	}
	for name, h := range handlers {
		if h.level <= level && !released[name] {
			t.Errorf("the new command %s has level %d, want level %d or higher", name, h.level, level+1)
		}
	}
	for _, tb := range tables {
		if info := tb.info(); info.level <= level && info.kind > lastKind {
			t.Errorf("the new table %s has level %d, want level %d or higher", info.bucket, info.level, level+1)
		}
	}
}

// The sample is too short to reach these limits, but all members must apply the same ones.
func TestLevel6LimitsStay(t *testing.T) {
	for name, limit := range map[string]struct{ got, want int }{
		"maxTombstones":    {maxTombstones, 1152},
		"keptTombstones":   {keptTombstones, 1024},
		"maxRenewedTokens": {maxRenewedTokens, 2000},
		"epoch.Max":        {epoch.Max, 256},
	} {
		if limit.got != limit.want {
			t.Errorf("%s = %d, want %d as in 0.5.0: another limit needs a new level", name, limit.got, limit.want)
		}
	}
}
