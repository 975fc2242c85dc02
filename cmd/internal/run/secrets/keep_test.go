package secrets

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/workloadapi/secrets"
)

// blockWrites makes every new generation fail, also for root, and returns the function that ends that.
func blockWrites(t *testing.T, file string) (unblock func()) {
	t.Helper()
	obstacle := filepath.Join(filepath.Dir(file), "..data.next")
	if err := os.MkdirAll(obstacle+"/in-the-way", 0o700); err != nil {
		t.Fatal(err)
	}
	return func() {
		if err := os.Rename(obstacle, obstacle+".aside"); err != nil { // in one step, because keep is retrying
			t.Fatal(err)
		}
	}
}

func pathIn(env []string) string {
	_, path, _ := strings.Cut(env[len(env)-1], "=")
	return path
}

func wantSignal(t *testing.T, s *Supply, want os.Signal, path, content string) {
	t.Helper()
	sig := <-s.Orders()
	if got, _ := os.ReadFile(path); sig != want || string(got) != content {
		t.Fatalf("got %v with %q in the file, want %v with %q", sig, got, want, content)
	}
}

func TestFailedWriteDelaysOnlyItsOwnReaction(t *testing.T) {
	flags := Flags{Env: []string{"a=A", "b=B"}, Files: []string{"key=KEY"}}
	flags.SetOnChange([]string{"key=signal:HUP", "a=signal:USR1", "exit"})
	s, updates, env, err := start(t, flags, value("a", "one"), value("b", "one"), value("key", "one"))
	if err != nil {
		t.Fatal(err)
	}
	path := pathIn(env)

	unblock := blockWrites(t, path)
	updates <- value("key", "two")
	updates <- value("a", "two")
	wantSignal(t, s, unix.SIGUSR1, path, "one")
	unblock()
	wantSignal(t, s, unix.SIGHUP, path, "two")

	blockWrites(t, path)
	updates <- value("key", "three")
	updates <- withdrawn("key", codes.PermissionDenied)
	wantSignal(t, s, unix.SIGHUP, path, "")
	updates <- withdrawn("b", codes.NotFound)
	<-s.Stopping()
	if err := s.Close(); !strings.Contains(err.Error(), "secret b ") {
		t.Errorf("got %v, want a stop for b alone", err)
	}
}

func TestOutdatedFileIsWithdrawnWhenItsVersionIsDestroyed(t *testing.T) {
	first := value("key", "one")
	first.Secret.Receipt = destroyedReceipt
	s, updates, env, err := start(t, Flags{Files: []string{"key=KEY"}, OnChange: "signal:HUP"}, first)
	if err != nil {
		t.Fatal(err)
	}

	unblock := blockWrites(t, pathIn(env))
	updates <- value("key", "two")
	wantSignal(t, s, unix.SIGHUP, pathIn(env), "")
	unblock()
	wantSignal(t, s, unix.SIGHUP, pathIn(env), "two")
}

func TestLoginWithItsOwnAction(t *testing.T) {
	flags := Flags{Env: []string{"database/job=A", "database/app=B", "database/other=C"}}
	flags.SetOnChange([]string{"database/job=none"})
	s, err := parse(flags)
	if err != nil {
		t.Fatal(err)
	}
	for i, name := range []string{"database/job", "database/other", "database/app"} {
		login := value(name, "one").Secret
		login.Id = name
		login.ExpiresAt = api.TimeToWire(time.Now().Add(time.Duration(i+1) * time.Hour))
		s.apply(secrets.State{Name: name, Secret: login}, false)
	}

	for _, step := range []struct {
		revoked string
		stops   bool
	}{{"database/job", false}, {"database/app", true}} {
		s.apply(secrets.State{Name: step.revoked, Err: identity.ErrDenied}, true)
		s.stopWithLogins()
		if (s.stopped != nil) != step.stops {
			t.Errorf("after the revocation of %s, got %v, want a stop: %t", step.revoked, s.stopped, step.stops)
		}
	}
}

func TestBadOnChange(t *testing.T) {
	for says, values := range map[string][]string{
		`names "b"`:                {"b=exit"},
		`names "A"`:                {"A=exit"},
		"without #FIELD":           {"a#x=exit"},
		"twice":                    {"a=exit", "a=none"},
		`"" must be`:               {"a="},
		`"signal" must be`:         {"a=signal"},
		`"restart" must be`:        {"a=exit", "restart"},
		"--spread requires --on-c": {"exit", "a=warn"},
	} {
		flags := Flags{Env: []string{"a#x=A"}, Spread: time.Minute}
		flags.SetOnChange(values)
		if _, err := parse(flags); !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), says) {
			t.Errorf("--on-change %v: got %v, want an error that says %s", values, err, says)
		}
	}
}

// inMemory returns a Supply that has written the secret "a" to a new directory on a tmpfs, and the file's path. The
// test takes the place of keep.
func inMemory(t *testing.T) (*Supply, string) {
	t.Helper()
	dir, err := os.MkdirTemp("/dev/shm", "test")
	if err != nil {
		t.Skipf("needs a tmpfs: %v", err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	s, err := New(Flags{Files: []string{"a=A"}, OnChange: "exit", Dir: dir})
	if err != nil {
		t.Skipf("needs a tmpfs: %v", err)
	}

	s.log = slog.New(slog.DiscardHandler)
	t.Cleanup(func() { _ = s.Close() })
	s.apply(secrets.State{Name: "a", Secret: value("a", "one").Secret}, false)
	env, err := s.environment()
	if err != nil {
		t.Fatal(err)
	}
	s.given = s.values()
	return s, pathIn(env)
}

func TestRemovedFolderReturnsWithoutAReaction(t *testing.T) {
	s, path := inMemory(t)
	if err := os.RemoveAll(s.flags.Dir); err != nil {
		t.Fatal(err)
	}
	if wait := s.syncFiles(t.Context()); wait > time.Second {
		t.Errorf("the next comparison is due in %v, want at most a second", wait)
	}
	s.react(t.Context())
	sweep(s.flags.Dir, s.log) // as another run does

	if got, err := os.ReadFile(path); string(got) != "one" || s.stopped != nil {
		t.Errorf("got %q (%v) and the stop %v, want the value and no stop", got, err, s.stopped)
	}
	if info, err := os.Stat(filepath.Dir(path)); err != nil || info.Mode().Perm() != 0o700 {
		t.Errorf("the folder is %v (%v), want mode 0700", info, err)
	}
}

func TestFolderThatTookThePlaceIsRejected(t *testing.T) {
	for name, replace := range map[string]func(t *testing.T, folder string) error{
		"another user's": func(t *testing.T, folder string) error {
			if os.Geteuid() != 0 {
				t.Skip("needs root")
			}
			return errors.Join(os.Mkdir(folder, 0o700), os.Chown(folder, 1234, 1234))
		},
		"open to all": func(_ *testing.T, folder string) error {
			return errors.Join(os.Mkdir(folder, 0o700), os.Chmod(folder, 0o777))
		},
		"a link": func(_ *testing.T, folder string) error {
			return errors.Join(os.Mkdir(folder+"-other", 0o700), os.Symlink(folder+"-other", folder))
		},
		"on a disk": func(t *testing.T, folder string) error {
			disk, parent := t.TempDir(), filepath.Dir(folder)
			if memory, _ := durable.OnMemory(disk); memory {
				t.Skip("needs a disk")
			}
			return errors.Join(os.Remove(parent), os.Symlink(disk, parent))
		},
	} {
		t.Run(name, func(t *testing.T) {
			s, path := inMemory(t)
			folder := filepath.Dir(path)
			if err := errors.Join(os.RemoveAll(folder), replace(t, folder)); err != nil {
				t.Fatal(err)
			}

			_, err := s.folder.Sync()
			_ = s.Close()
			if left, readErr := os.ReadDir(folder); err == nil || readErr != nil || len(left) > 0 {
				t.Errorf("got the error %v and the files %v (%v), want an error and an untouched directory",
					err, left, readErr)
			}
		})
	}
}

func TestProgramIsStoppedIfAnotherUserTakesThePath(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	for name, c := range map[string]struct{ parent, removed bool }{
		"the folder":                 {removed: true},
		"its parent":                 {parent: true, removed: true},
		"root gives the parent away": {parent: true},
	} {
		s, path := inMemory(t)
		dir := filepath.Dir(path)
		if c.parent {
			dir = filepath.Dir(dir)
		}
		var err error
		if c.removed {
			err = errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o755))
		}
		if err := errors.Join(err, os.Chown(dir, 1234, 1234)); err != nil {
			t.Fatal(err)
		}

		s.syncFiles(t.Context())
		_, err = os.Stat(path)
		if (s.stopped != nil) != c.removed || (err != nil) != c.removed {
			t.Errorf("%s: got the stop %v, and %v for the file. Want a stop and no file: %t",
				name, s.stopped, err, c.removed)
		}
	}
}

func TestFailedRemovalIsLoggedAsOneAndRetried(t *testing.T) {
	withdrawals := map[string]func(s *Supply, path string){
		"denied": func(s *Supply, _ string) { s.apply(secrets.State{Name: "a", Err: identity.ErrDenied}, true) },
		"destroyed, and the next version cannot be written": func(s *Supply, path string) {
			blockWrites(t, path)
			s.apply(secrets.State{Name: "a", Secret: value("a", "two").Secret}, true)
			s.folder.EndOutdated("a")
		},
	}
	for name, withdraw := range withdrawals {
		for blocked, want := range map[bool]string{false: "its file removed", true: "could not be removed"} {
			s, path := inMemory(t)
			var log strings.Builder
			s.log = slog.New(slog.NewTextHandler(&log, nil))
			if blocked { // not even root can unlink a directory that is not empty
				if err := errors.Join(os.Remove(path), os.MkdirAll(path+"/in-the-way", 0o700)); err != nil {
					t.Fatal(err)
				}
			}

			withdraw(s, path)
			s.syncFiles(t.Context())
			s.react(t.Context())
			if got := log.String(); !strings.Contains(got, want) || strings.Count(got, "was withdrawn") != 1 {
				t.Errorf("%s: got the log %q, want %q", name, got, want)
			}

			_ = os.Remove(path + "/in-the-way")
			s.syncFiles(t.Context())
			if _, err := os.Lstat(path); !errors.Is(err, os.ErrNotExist) {
				t.Errorf("%s: got %v after the next attempt, want no file", name, err)
			}
		}
	}
}

func TestLogSaysWhyASecretIsNotUpdated(t *testing.T) {
	s, err := parse(Flags{Env: []string{"a=A"}, OnChange: "warn"})
	if err != nil {
		t.Fatal(err)
	}
	var logged strings.Builder
	s.log = slog.New(slog.NewTextHandler(&logged, nil))

	s.apply(secrets.State{Name: "a", Err: fmt.Errorf("%w: the agent restarts", identity.ErrUnavailable)}, true)
	unusable := fmt.Errorf("%w: version 2 cannot be used", identity.ErrUnavailable)
	s.apply(secrets.State{Name: "a", Err: unusable, Until: time.Now().Add(time.Hour)}, true)
	if got := logged.String(); !strings.Contains(got, "version 2") || strings.Contains(got, "restarts") {
		t.Errorf("the log is %q, want only the agent's reason", got)
	}
}
