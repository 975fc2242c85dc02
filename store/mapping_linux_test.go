package store

import (
	"fmt"
	"os"
	"os/exec"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
)

// A limit applies to the whole process, so the test runs itself in another.
func TestOpenWithLittleAddressSpace(t *testing.T) {
	const child = "STORE_TEST_LIMITED"
	if mapBytes <= 1<<30 {
		t.Skip("there is no smaller mapping")
	}
	if os.Getenv(child) == "" {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
		cmd.Env = append(os.Environ(), child+"=1", "GORACE=atexit_sleep_ms=0")
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
		return
	}
	var pages uint64
	must[int](t)(fmt.Sscan(string(must[[]byte](t)(os.ReadFile("/proc/self/statm"))), &pages))
	limit := pages*uint64(os.Getpagesize()) + 4<<30
	must[any](t)(nil, unix.Setrlimit(unix.RLIMIT_AS, &unix.Rlimit{Cur: limit, Max: limit}))
	if _, err := unix.Mmap(-1, 0, mapBytes, unix.PROT_NONE, unix.MAP_PRIVATE|unix.MAP_ANON); err == nil {
		t.Fatal("the limit leaves room for the whole mapping")
	}
	s, w, _ := newStore(t)
	must[identity.Entry](t)(w.CreateEntry(t.Context(), time.Now(), entryFor("a", "/a", "k8s:ns:a")))
	if _, ok := s.Entry("a"); !ok {
		t.Error("the store does not work")
	}
}
