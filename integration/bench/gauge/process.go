// Package gauge reads what processes use of a machine, and how fast the machine is meanwhile.
package gauge

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// userHz is how many units of CPU time Linux reports per second, on every architecture (sysconf(_SC_CLK_TCK)).
const userHz = 100

// CPU is the CPU time that the processes have used, user and system, all threads. It reads each process's CPU clock,
// because /proc counts in steps of 10 ms, which is more than an idle agent uses in a minute.
func CPU(pids ...int) (total time.Duration, err error) {
	for _, pid := range pids {
		var t unix.Timespec
		if err := unix.ClockGettime(int32(^pid<<3|2), &t); err != nil { // the ID that clock_getcpuclockid(3) returns
			return 0, fmt.Errorf("reading the CPU time of process %d: %w", pid, err)
		}
		total += time.Duration(t.Nano())
	}
	return total, nil
}

// Memory is what a process has in RAM, in MiB: all of it, and the part that is its own and not of a file.
type Memory struct{ RSS, Anon, Peak float64 }

// String shows the process's own memory, with the resident set beside it.
func (m Memory) String() string { return fmt.Sprintf("%.1f MiB (%.0f resident)", m.Anon, m.RSS) }

// Max returns the larger of each figure.
func (m Memory) Max(o Memory) Memory {
	return Memory{RSS: max(m.RSS, o.RSS), Anon: max(m.Anon, o.Anon), Peak: max(m.Peak, o.Peak)}
}

// PeakDuring returns the most memory that a process has while load runs. The kernel keeps no high-water mark of a
// process's own memory, so it is sampled.
func PeakDuring(pid int, load func() error) (peak Memory, err error) {
	ended := make(chan error, 1)
	go func() { ended <- load() }()
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			m, _ := MemoryOf(pid) // if the process is gone, the last reading reports it
			peak = peak.Max(m)
		case err := <-ended:
			m, readErr := MemoryOf(pid)
			return peak.Max(m), errors.Join(err, readErr)
		}
	}
}

// MemoryOf reads the memory of a process.
func MemoryOf(pid int) (Memory, error) {
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return Memory{}, fmt.Errorf("reading memory: %w", err)
	}
	var m Memory
	for line := range strings.SplitSeq(string(data), "\n") {
		f := strings.Fields(line)
		if len(f) != 3 {
			continue
		}
		kib, err := strconv.ParseFloat(f[1], 64)
		if err != nil {
			continue
		}
		switch f[0] {
		case "VmRSS:":
			m.RSS = kib / 1024
		case "RssAnon:":
			m.Anon = kib / 1024
		case "VmHWM:":
			m.Peak = kib / 1024
		}
	}
	if m.RSS == 0 {
		return m, fmt.Errorf("reading memory: /proc/%d/status has no VmRSS", pid)
	}
	return m, nil
}

// Host is the machine's CPU time since boot, in ticks: at work, waiting for its host, and all of it.
type Host struct{ busy, steal, total int64 }

// ReadHost reads the counters, which are zero where the kernel does not tell them.
func ReadHost() Host {
	data, _ := os.ReadFile("/proc/stat")
	var user, nice, system, idle, wait, irq, soft, steal int64 // guest time is part of user time
	_, _ = fmt.Sscanf(string(data), "cpu %d %d %d %d %d %d %d %d",
		&user, &nice, &system, &idle, &wait, &irq, &soft, &steal)
	busy := user + nice + system + irq + soft
	return Host{busy, steal, busy + idle + wait + steal}
}

// Busy is the CPU time of all that has run on the machine.
func (h Host) Busy() time.Duration { return time.Duration(h.busy) * time.Second / userHz }

// Stolen is the percentage of the machine's CPU time that the host has taken since h was read.
func (h Host) Stolen() float64 {
	now := ReadHost()
	return 100 * float64(now.steal-h.steal) / float64(max(now.total-h.total, 1))
}
