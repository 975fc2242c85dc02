//go:build !faults

package member

import "time"

// hooks are the settings that fault tests change, in a build with the tag faults.
type hooks struct {
	now               func() time.Time
	snapshotThreshold uint64
	trailingLogs      uint64
	snapshotInterval  time.Duration
	heartbeatTimeout  time.Duration
}

func newHooks() hooks { return hooks{now: wallClock} }
