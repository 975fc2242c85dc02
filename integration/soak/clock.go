package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"countersign.io/countersign/integration/cluster"
)

// clockEnv names the file that holds the wall clock offset of a process built here.
const clockEnv = "COUNTERSIGN_SOAK_CLOCK"

// clockSource becomes a file of Go's own package time: a whole process sees the wall clock step, its libraries too,
// while the monotonic clock goes on, as on a machine whose clock is set.
const clockSource = `package time

import (
	"sync"
	"sync/atomic"
	"syscall"
	"unsafe"
)

var wrongBy = sync.OnceValue(func() *int64 {
	path, _ := syscall.Getenv("` + clockEnv + `")
	fd, err := syscall.Open(path, syscall.O_RDONLY|syscall.O_CLOEXEC, 0)
	if err != nil {
		return new(int64)
	}
	defer syscall.Close(fd)
	page, err := syscall.Mmap(fd, 0, 8, syscall.PROT_READ, syscall.MAP_SHARED)
	if err != nil {
		panic("mapping the clock: " + err.Error())
	}
	return (*int64)(unsafe.Pointer(&page[0]))
})

func wrongSeconds() int64 { return atomic.LoadInt64(wrongBy()) }
`

// build compiles the binaries and the workload into dir, with clocks that can be set.
func build(ctx context.Context, root, dir string) error {
	goroot, err := exec.CommandContext(ctx, "go", "env", "GOROOT").Output()
	if err != nil {
		return fmt.Errorf("finding Go: %w", err)
	}
	file := filepath.Join(strings.TrimSpace(string(goroot)), "src", "time", "time.go")
	src, err := os.ReadFile(file)
	if err != nil {
		return fmt.Errorf("reading Go's package time: %w", err)
	}
	const now = "func Now() Time {\n\tsec, nsec, mono := runtimeNow()\n"
	if !bytes.Contains(src, []byte(now)) {
		return errors.New("this release of Go has another time.Now: mend clock.go")
	}
	// The files go to one place on each machine, so that Go's build cache knows them the next time.
	cache, err := os.UserCacheDir()
	if err != nil {
		return fmt.Errorf("finding a folder for the build: %w", err)
	}
	cache = filepath.Join(cache, "countersign-soak")
	overlay, err := json.Marshal(map[string]any{"Replace": map[string]string{
		file: filepath.Join(cache, "time.go"),
		filepath.Join(filepath.Dir(file), "wrong.go"): filepath.Join(cache, "wrong.go"),
	}})
	if err != nil {
		return fmt.Errorf("encoding the overlay: %w", err)
	}
	if err := os.MkdirAll(cache, 0o755); err != nil {
		return fmt.Errorf("making the folder of the build: %w", err)
	}
	for name, data := range map[string][]byte{
		"time.go":  bytes.Replace(src, []byte(now), []byte(now+"\tsec += wrongSeconds()\n"), 1),
		"wrong.go": []byte(clockSource), "overlay.json": overlay,
	} {
		if err := os.WriteFile(filepath.Join(cache, name), data, 0o644); err != nil {
			return fmt.Errorf("writing Go's package time anew: %w", err)
		}
	}
	tags, err := cluster.BuildTags(root, "faults")
	if err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, "go", "build", "-tags", tags, "-overlay", filepath.Join(cache, "overlay.json"),
		"-o", dir+"/",
		"./cmd/countersign", "./cmd/countersign-agent", "./integration/workload", "./integration/soak")
	cmd.Dir = root
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("building: %w\n%s", err, out)
	}
	return nil
}

// clock is the wall clock of one machine: a file that its processes have mapped.
type clock struct{ path string }

func newClock(path string) (clock, error) {
	c := clock{path}
	return c, c.set(0)
}

func (c clock) env() string { return clockEnv + "=" + c.path }

// set has the machine's clock differ from this process's.
func (c clock) set(off time.Duration) error {
	f, err := os.OpenFile(c.path, os.O_CREATE|os.O_WRONLY, 0o600) // never truncated: it is mapped
	if err != nil {
		return fmt.Errorf("setting a clock: %w", err)
	}
	defer f.Close()
	if _, err := f.Write(binary.NativeEndian.AppendUint64(nil, uint64(int64(off/time.Second)))); err != nil {
		return fmt.Errorf("setting a clock: %w", err)
	}
	return nil
}
