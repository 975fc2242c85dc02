package footprint

import (
	"fmt"
	"io/fs"
	"math"
	"path"
	"strconv"
	"strings"
)

// memoryLimit returns the machine's memory, or the lowest limit of the process's cgroup and those above it. A file that
// is missing sets no limit, and neither does "max".
func memoryLimit(root fs.FS) uint64 {
	limit := uint64(math.MaxUint64)
	read := func(file string) string {
		text, _ := fs.ReadFile(root, file)
		return strings.TrimSpace(string(text))
	}
	var kib uint64
	if _, err := fmt.Sscanf(read("proc/meminfo"), "MemTotal: %d kB", &kib); err == nil {
		limit = kib << 10
	}
	// A container may see its own cgroup at the top, whatever its path is.
	climb := func(mount, group, file string) {
		for group = path.Join("/", group); ; group = path.Dir(group) {
			if n, err := strconv.ParseUint(read(path.Join(mount, group, file)), 10, 64); err == nil {
				limit = min(limit, n)
			}
			if group == "/" {
				return
			}
		}
	}
	groups := Cgroups(read("proc/self/cgroup"))
	climb("sys/fs/cgroup", groups[""], "memory.max")
	climb("sys/fs/cgroup/memory", groups["memory"], "memory.limit_in_bytes")
	return limit
}

// Cgroups parses the text of /proc/PID/cgroup into paths by controller. The controller of version 2 is empty.
func Cgroups(text string) map[string]string {
	groups := map[string]string{}
	for line := range strings.Lines(text) {
		if f := strings.SplitN(strings.TrimSpace(line), ":", 3); len(f) == 3 {
			groups[f[1]] = f[2]
		}
	}
	return groups
}
