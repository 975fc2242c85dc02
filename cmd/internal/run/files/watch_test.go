package files

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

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

// TestReloadSignal checks that a server is signalled for each change of the files, even if it was not running at that
// moment.
func TestReloadSignal(t *testing.T) {
	dir, pidFile := t.TempDir(), filepath.Join(t.TempDir(), "pid")
	disk := &files.Directory{Path: dir}
	publish := func(text string) {
		t.Helper()
		_, err := disk.Sync([]files.File{{Name: "svid.pem", Data: []byte(text), Mode: 0o644}})
		must(t, err)
	}
	publish("1")
	var out, errs lockedBuffer
	var changes atomic.Int32
	r := &Watch{
		Run: "echo ran", Signal: "usr1", PIDFile: pidFile, Output: &out,
		Log: slog.New(slog.NewTextHandler(&errs, &slog.HandlerOptions{Level: slog.LevelWarn})),
	}
	if err := r.Check(true); err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- r.follow(ctx, dir, time.Millisecond, func() { changes.Add(1) }) }()
	eventually(t, "it has seen the first files", func() bool { return out.String() == "ran\n" })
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
	if err := <-ended; err != nil || changes.Load() != 2 {
		t.Errorf("got %d changes and the error %v, want 2 and none", changes.Load(), err)
	}
}

// TestReloadRefuses checks that a signal goes to the intended process or is not sent.
func TestReloadRefuses(t *testing.T) {
	for _, r := range []*Watch{
		{Signal: "HUP"}, {PIDFile: "x"}, {Signal: "NONE", PIDFile: "x"}, {Signal: "", Run: "x"},
	} {
		if err := r.Check(r.Run == ""); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("Check() = %v for %+v, want ErrInvalid", err, r)
		}
	}
	file := filepath.Join(t.TempDir(), "pid")
	r := &Watch{Signal: "HUP", PIDFile: file}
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
		if err := r.hooks()[0].sendSignal(changeNow()); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("with %q in the file: %v", text, err)
		}
	}
	if err := r.Follow(t.Context(), t.TempDir(), func() {}); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("a folder that nobody keeps: %v", err)
	}
}

// watchRig runs watch --write on the rig's directory, and counts the answers that it reports as written.
func watchRig(t *testing.T, w *Watch, subdirectory string) (*rig, *atomic.Int32) {
	r, reported := &rig{t: t, dir: filepath.Join(t.TempDir(), subdirectory)}, new(atomic.Int32)
	c := w.config(r.dir, func(*workloadapi.X509Context) { reported.Add(1) })
	r.runner = newRunner(c, r, slog.New(slog.DiscardHandler), 5*time.Millisecond)
	return r, reported
}

func TestWatchRepairsItsFilesUntilTheIdentityEnds(t *testing.T) {
	var out lockedBuffer
	r, reported := watchRig(t, &Watch{Run: "echo ran", Output: &out}, "web")
	r.start()
	r.issue(ecKey(), "partner.test")
	r.until("the first reload", func() bool { return out.String() == "ran\n" })
	key := r.read("key.pem")

	r.removeDirectory()
	r.until("the files are back", func() bool { return r.read("key.pem") == key })
	r.issue(ecKey())
	r.until("the second reload", func() bool { return out.String() == "ran\nran\n" })
	if got := reported.Load(); got != 2 {
		t.Errorf("%d answers were reported, want 2, and none for the repair", got)
	}
	if _, err := os.Lstat(r.dir + "/bundle-partner.test.pem"); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("got %v for the bundle of a former partner, want no file", err)
	}

	r.feed.OnX509ContextWatchError(status.Error(codes.PermissionDenied, "no identity"))
	r.untilHealth(503, "does not have the requested identity")
	r.removeDirectory()
	r.awaitComparison()
	if r.read("key.pem") != "" {
		t.Error("the key of a withdrawn identity was restored")
	}
}

func TestWatchRetriesItsCommandAndSignalsMeanwhile(t *testing.T) {
	pid, reloads := server(t)
	dir := t.TempDir()
	must(t, os.WriteFile(dir+"/pid", []byte(strconv.Itoa(pid)), 0o600))
	var out lockedBuffer
	r, _ := watchRig(t, &Watch{Run: "rmdir " + dir + "/up", Signal: "USR1", PIDFile: dir + "/pid", Output: &out}, "")
	r.start()
	r.issue(ecKey())

	r.until("the signal", func() bool { return reloads() == 1 })
	r.untilHealth(503, reloadFailed)
	must(t, os.Mkdir(dir+"/up", 0o700))
	r.untilHealth(200, "ready")
	if !strings.Contains(out.String(), "rmdir") || reloads() != 1 {
		t.Errorf("got the output %q and %d signals, want the command's error and one signal", out.String(), reloads())
	}
}

func TestWatchEndsIfItsFirstWriteFails(t *testing.T) {
	r, _ := watchRig(t, &Watch{}, "file/web")
	must(t, os.WriteFile(filepath.Dir(r.dir), nil, 0o600))
	r.issue(ecKey())
	if err := r.run(t.Context()); err == nil || !strings.Contains(err.Error(), "not a directory") {
		t.Errorf("got %v, want the error of the write", err)
	}
}
