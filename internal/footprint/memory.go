package footprint

import (
	"fmt"
	"os"
	"runtime/debug"
	"strings"

	"golang.org/x/sys/unix"
)

// Release gives back what only the start or a burst has used: its garbage, and the pages of the program's file. Agent
// and proxy share that file, and initializing all its packages maps nearly the whole of it. The kernel maps a page
// again when it is used. A failure only leaves the memory as it is.
func Release() {
	smaps, _ := os.ReadFile("/proc/self/smaps")
	program, _ := os.Readlink("/proc/self/exe")
	ranges := unmodifiedMappings(string(smaps), program)
	collect()
	for _, r := range ranges {
		_, _, _ = unix.Syscall(unix.SYS_MADVISE, r.from, r.to-r.from, unix.MADV_DONTNEED)
	}
}

// collect repeats the collection while that shrinks the stacks, which each one only halves.
func collect() {
	const stacks, mostRounds = "/memory/classes/heap/stacks:bytes", 5
	for range mostRounds {
		before := sumOf(stacks)
		if debug.FreeOSMemory(); sumOf(stacks)+leastGrowth > before {
			return
		}
	}
}

type addressRange struct{ from, to uintptr }

// unmodifiedMappings returns the read-only mappings of the program that have no private copy of a page. Such copies,
// which a dynamic linker or a debugger makes, could not be read from the file again. Mappings of other files may be
// gone by the time of the release, as while a library is being loaded, and live data may have their addresses.
func unmodifiedMappings(smaps, program string) (ranges []addressRange) {
	var r addressRange
	candidate := false
	for line := range strings.Lines(smaps) {
		switch f := strings.Fields(line); {
		case len(f) >= 5 && !strings.HasSuffix(f[0], ":"): // range, permissions, offset, device, inode, path
			_, err := fmt.Sscanf(f[0], "%x-%x", &r.from, &r.to)
			candidate = err == nil && (f[1] == "r--p" || f[1] == "r-xp") && strings.HasSuffix(line, " "+program+"\n") &&
				f[4] != "0"
		case candidate && len(f) > 1 && (f[0] == "Anonymous:" || f[0] == "Swap:") && f[1] != "0":
			candidate = false
		case candidate && len(f) > 0 && f[0] == "VmFlags:": // the last line of a mapping
			ranges = append(ranges, r)
		}
	}
	return ranges
}
