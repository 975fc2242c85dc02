package footprint

import (
	"math"
	"os"
	"testing"
	"testing/fstest"
)

func TestMemoryLimit(t *testing.T) {
	const unit = "sys/fs/cgroup/system.slice/countersign.service/"
	for name, c := range map[string]struct {
		files map[string]string
		want  uint64
	}{
		"nothing known": {nil, math.MaxUint64},
		"a machine":     {map[string]string{"proc/meminfo": "MemTotal:    512 kB\nMemFree: 1 kB\n"}, 512 << 10},
		"no limit":      {map[string]string{"sys/fs/cgroup/memory.max": "max\n"}, math.MaxUint64},
		"a container": {map[string]string{
			"proc/meminfo": "MemTotal: 512 kB\n", "proc/self/cgroup": "0::/../x\n", "sys/fs/cgroup/memory.max": "900\n",
		}, 900},
		"a unit": {map[string]string{
			"proc/self/cgroup": "0::/system.slice/countersign.service\n", unit + "memory.max": "700\n",
		}, 700},
		"its slice": {map[string]string{
			"proc/self/cgroup": "0::/system.slice/countersign.service\n", unit + "memory.max": "700\n",
			"sys/fs/cgroup/system.slice/memory.max": "600\n", "sys/fs/cgroup/user.slice/memory.max": "1\n",
		}, 600},
		"version 1": {map[string]string{
			"proc/self/cgroup": "5:cpu:/b\n4:memory:/a\n", "sys/fs/cgroup/memory/a/memory.limit_in_bytes": "500\n",
		}, 500},
	} {
		root := fstest.MapFS{}
		for file, text := range c.files {
			root[file] = &fstest.MapFile{Data: []byte(text)}
		}
		if got := memoryLimit(root); got != c.want {
			t.Errorf("%s: %d, want %d", name, got, c.want)
		}
	}
	if got := memoryLimit(os.DirFS("/")); got < 1<<20 || got == math.MaxUint64 {
		t.Errorf("this machine: %d", got)
	}
}
