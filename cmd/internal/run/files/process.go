package files

import (
	"bytes"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/internal/times"
)

// A signal can stay pending for days, and the kernel reuses PIDs. Most signals kill a process that does not expect
// them, and this program may run as root. So a signal goes only to a process that started before the last write of its
// PID file, because any later one is a stranger. That process must also have started before the change. Otherwise it
// has the new files already, and may not have set up its signal handler yet.

// change says when the files changed.
type change struct {
	uptime time.Duration
	// bootedAt is the machine's boot by the wall clock, as that was set when this command started. If the clock has
	// jumped ahead since, as after the pause of a virtual machine, every process seems younger than its PID file.
	bootedAt time.Time
	// steadyUntil is the latest time that the clock is known to have shown before it jumped ahead.
	steadyUntil time.Time
}

// clockPrecision allows for the coarse clock that file systems use.
const clockPrecision = 50 * time.Millisecond

// noteClock takes a reading of the wall clock.
func (c *change) noteClock(now time.Time) {
	if now = now.Round(0); now.Sub(c.bootedAt)-uptime() < clockPrecision {
		c.steadyUntil = now
	}
}

// uptime reads the clock by which the kernel dates the start of a process. Nobody can set that clock.
func uptime() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &now) // every kernel that Go supports has this clock
	return time.Duration(now.Nano())
}

func bootTime() time.Time { return time.Now().Round(0).Add(-uptime()) }

// startOf returns the uptime at which a process started, rounded down to a tick.
func startOf(pid int) (time.Duration, error) {
	const startField, tick = 19, 10 * time.Millisecond // counted from the end of the name; see proc_pid_stat(5)
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0, err
	}
	fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
	if len(fields) <= startField {
		return 0, fmt.Errorf("/proc/%d/stat has no start time", pid)
	}
	ticks, err := strconv.ParseInt(fields[startField], 10, 64)
	return time.Duration(ticks) * tick, err
}

// couldHaveWritten reports whether a process had started when a file was last written.
func (c change) couldHaveWritten(started time.Duration, written time.Time) bool {
	precision := clockPrecision
	if written.Nanosecond() == 0 { // some file systems keep only whole or even seconds
		precision = 2 * time.Second
	}
	// A file from after the jump would seem younger by the earlier clock, and so would let a stranger pass.
	bootedAt := bootTime()
	if !written.After(c.steadyUntil) {
		bootedAt = times.Earlier(bootedAt, c.bootedAt)
	}
	return written.Sub(bootedAt) > started-precision
}

// runsAs reports whether uid is the real user of a process, and so could signal it without our help.
func runsAs(pid int, uid uint32) bool {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	return err == nil && strings.Contains(string(status), fmt.Sprintf("\nUid:\t%d\t", uid))
}
