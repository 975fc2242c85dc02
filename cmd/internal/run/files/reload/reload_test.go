package reload

import (
	"bytes"
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi/files"
)

type lockedBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (s *lockedBuffer) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.Write(p)
}
func (s *lockedBuffer) String() string { s.mu.Lock(); defer s.mu.Unlock(); return s.b.String() }

// server starts a program that counts its reload signals. The signal is not HUP, which a shell under nohup cannot trap.
func server(t *testing.T) (pid int, reloads func() int) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "told")
	cmd := exec.Command("/bin/sh", "-c", `trap 'echo again >>"$0"' USR1; : >"$0"; while :; do sleep 0.01; done`, file)
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
	count := func() int {
		raw, err := os.ReadFile(file)
		if err != nil {
			return -1
		}
		return bytes.Count(raw, []byte("again"))
	}
	eventually(t, "the server runs", func() bool { return count() == 0 })
	return cmd.Process.Pid, count
}

func eventually(t *testing.T, what string, ok func() bool) {
	t.Helper()
	for limit := time.Now().Add(20 * time.Second); !ok(); time.Sleep(time.Millisecond) {
		if time.Now().After(limit) {
			t.Fatalf("not in time: %s", what)
		}
	}
}

// awaitedContext records that somebody has begun to wait for its end. Follow does so after the first files.
type awaitedContext struct {
	context.Context
	awaited atomic.Bool
}

func (c *awaitedContext) Done() <-chan struct{} {
	c.awaited.Store(true)
	return c.Context.Done()
}

// TestReloadSignal checks that a server is signalled for each change of the files, even if it was not running at that
// moment.
func TestReloadSignal(t *testing.T) {
	dir, pidFile := t.TempDir(), filepath.Join(t.TempDir(), "pid")
	publish := func(text string) {
		t.Helper()
		if err := files.Publish(dir, []files.File{{Name: "svid.pem", Data: []byte(text), Mode: 0o644}}); err != nil {
			t.Fatal(err)
		}
	}
	publish("1")
	var out, errs lockedBuffer
	r := &Reloader{Signal: "usr1", PIDFile: pidFile, ErrOut: &errs, Every: time.Millisecond}
	if err := r.Check(true); err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	follower := &awaitedContext{Context: ctx}
	go func() { ended <- r.Follow(follower, dir, &out) }()
	eventually(t, "it has seen the first files", follower.awaited.Load)
	if got := errs.String(); got != "" {
		t.Errorf("got the message %q at the start, want none, because the server need not run yet", got)
	}
	pid, reloads := server(t)
	publish("2") // the server is starting, and may have read the first generation
	eventually(t, "nobody is there to be told", func() bool { return strings.Contains(errs.String(), "trying again") })
	if err := os.WriteFile(pidFile, []byte(strconv.Itoa(pid)+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	eventually(t, "it is told late", func() bool { return reloads() == 1 })
	publish("3")
	eventually(t, "it is told at once", func() bool { return reloads() == 2 })
	stop()
	if err := <-ended; err != nil || strings.Count(out.String(), "new files") != 2 {
		t.Errorf("%v: %s", err, out.String())
	}
}

// TestReloadRefuses checks that a signal goes to the intended process or is not sent.
func TestReloadRefuses(t *testing.T) {
	for _, r := range []*Reloader{
		{Signal: "HUP"}, {PIDFile: "x"}, {Signal: "NONE", PIDFile: "x"}, {Signal: "", Run: "x"},
	} {
		if err := r.Check(r.Run == ""); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%q %q %q: %v", r.Signal, r.PIDFile, r.Run, err)
		}
	}
	file := filepath.Join(t.TempDir(), "pid")
	r := &Reloader{Signal: "HUP", PIDFile: file}
	if err := r.Check(true); err != nil {
		t.Fatal(err)
	}
	for text, says := range map[string]string{
		"": "does not contain", "-1": "does not contain", "0": "does not contain", "x": "does not contain",
		strconv.Itoa(os.Getpid()): "shareProcessNamespace", "4194999": "no process",
	} {
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := r.sendSignal(); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("with %q in the file: %v", text, err)
		}
	}
	if err := r.Follow(t.Context(), t.TempDir(), &lockedBuffer{}); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("a folder that nobody keeps: %v", err)
	}
}
