package files

import (
	"bytes"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// A signal can stay pending for days, and the kernel reuses PIDs. Most signals kill a process that does not expect
// them, and this program may run as root. So a signal goes only to a process that started before the last write of its
// PID file, because any later one is a stranger. That process must also have started before the change. Otherwise it
// has the new files already, and may not have set up its signal handler yet.

// change says when the files changed.
type change struct {
	uptime   time.Duration
	pidFiles *pidFiles
}

// pidFiles knows at which uptime each PID file was last written. File systems use the wall clock, which can jump in
// both directions. So each write is converted to an uptime once, as soon as it is seen, and no later jump changes that.
type pidFiles struct {
	mu   sync.Mutex
	seen map[string]lastWrite // by path
}

type lastWrite struct {
	modified time.Time
	uptime   time.Duration
}

func newPIDFiles() *pidFiles { return &pidFiles{seen: map[string]lastWrite{}} }

// writtenAt returns the uptime at which a file was written, given its modification time, or 0 if that is unknown.
func (p *pidFiles) writtenAt(path string, modified time.Time) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	last, watched := p.seen[path]
	if watched && last.modified.Equal(modified) {
		return last.uptime
	}

	precision := 50 * time.Millisecond // file systems use a coarse clock
	if modified.Nanosecond() == 0 {    // some keep only whole or even seconds
		precision = 2 * time.Second
	}
	age := time.Since(modified)
	last = lastWrite{modified: modified}
	// A date in the future says nothing about a file's age, unless we have just seen the file change.
	if watched || age > -precision {
		last.uptime = uptime() - max(age, 0) + precision
	}
	p.seen[path] = last
	return last.uptime
}

// uptime reads the clock by which the kernel dates the start of a process. Nobody can set that clock.
func uptime() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &now) // every kernel that Go supports has this clock
	return time.Duration(now.Nano())
}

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

// runsAs reports whether uid is the real user of a process, and so could signal it without our help.
func runsAs(pid int, uid uint32) bool {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	return err == nil && strings.Contains(string(status), fmt.Sprintf("\nUid:\t%d\t", uid))
}
