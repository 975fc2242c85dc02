//go:build faults

package member

import (
	"fmt"
	"os"
	"strings"
	"time"
)

// hooks are the settings that fault tests change. This build is only for them: its environment controls its clock.
type hooks struct {
	now               func() time.Time
	snapshotThreshold uint64
	trailingLogs      uint64
	snapshotInterval  time.Duration
	heartbeatTimeout  time.Duration
}

// newHooks reads COUNTERSIGN_FAULT_CLOCK, a file with a duration by which this member's clock is wrong and which is
// read again and again; and COUNTERSIGN_FAULT_SNAPSHOTS, "THRESHOLD TRAILING INTERVAL" of raft's snapshots. What cannot
// be read is not set.
func newHooks() hooks {
	h := hooks{now: wallClock}
	if file := os.Getenv("COUNTERSIGN_FAULT_CLOCK"); file != "" {
		h.now = func() time.Time {
			raw, err := os.ReadFile(file)
			off, parseErr := time.ParseDuration(strings.TrimSpace(string(raw)))
			if err != nil || parseErr != nil {
				return wallClock()
			}
			return wallClock().Add(off)
		}
	}
	var interval string
	if n, _ := fmt.Sscan(os.Getenv("COUNTERSIGN_FAULT_SNAPSHOTS"), &h.snapshotThreshold, &h.trailingLogs,
		&interval); n == 3 {
		h.snapshotInterval, _ = time.ParseDuration(interval)
	}
	return h
}
