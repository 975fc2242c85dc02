package secrets

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

type fakeAgent struct {
	secretv1.UnimplementedSecretsServer
	updates   chan *secretv1.Update
	restarted atomic.Bool
}

// destroyedReceipt belongs to a version that the fakeAgent reports as destroyed to a watch that is pinned to it.
const destroyedReceipt = "destroyed"

// Watch ends at a nil update, as if the agent restarted. The next stream confirms the login, or else replaces it.
func (a *fakeAgent) Watch(req *secretv1.WatchRequest, stream grpc.ServerStreamingServer[secretv1.Update]) error {
	if name := req.Names[0]; req.Uses[0].Pinned && req.Receipts[name] == destroyedReceipt {
		_ = stream.Send(withdrawn(name, codes.NotFound))
		<-stream.Context().Done()
		return nil
	}
	if a.restarted.Load() {
		u := value("database/a", "replaced")
		if req.OwnLogins && req.Have[u.Name] == "lease" {
			u.Unchanged, u.Secret = true, &secretv1.Secret{Id: "lease"}
		}
		_ = stream.Send(u)
	}
	for {
		select {
		case u := <-a.updates:
			if u == nil {
				a.restarted.Store(true)
				return api.ToStatus(identity.ErrUnavailable)
			}
			_ = stream.Send(u)
		case <-stream.Context().Done():
			return nil
		}
	}
}

func value(name, v string) *secretv1.Update {
	return &secretv1.Update{Name: name, Secret: &secretv1.Secret{Name: name, Value: []byte(v)}}
}

func withdrawn(name string, code codes.Code) *secretv1.Update {
	return &secretv1.Update{Name: name, Withdrawn: &workloadv1.Error{Code: uint32(code), Message: "no"}}
}

// start gives a Supply its first updates. Files go to a folder of the test, whatever that is on.
func start(t *testing.T, f Flags, first ...*secretv1.Update) (*Supply, chan<- *secretv1.Update, []string, error) {
	dir, err := os.MkdirTemp("", "s") // short enough for a socket
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	l, err := net.Listen("unix", filepath.Join(dir, "a.sock"))
	if err != nil {
		t.Fatal(err)
	}
	a, g := &fakeAgent{updates: make(chan *secretv1.Update, 10)}, grpc.NewServer()
	secretv1.RegisterSecretsServer(g, a)
	go g.Serve(l)
	t.Cleanup(g.Stop)
	for _, u := range first {
		a.updates <- u
	}
	s, err := parse(f)
	if err != nil {
		t.Fatal(err)
	}
	s.flags.Dir = dir
	t.Cleanup(func() { _ = s.Close() })
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	env, err := s.Start(ctx, "unix://"+l.Addr().String(), slog.New(slog.DiscardHandler))
	return s, a.updates, env, err
}

func TestFilesFollow(t *testing.T) {
	s, updates, env, err := start(t, Flags{Env: []string{"b#x=B"}, Files: []string{"a=A"}, OnChange: "signal:hup"},
		withdrawn("a", codes.Unavailable), value("a", "one\x00"), value("b", `{"x":"y"}`))
	if err != nil || len(env) != 2 || env[0] != "B=y" {
		t.Fatal(env, err)
	}
	path := strings.TrimPrefix(env[1], "A=")
	for name, want := range map[string]os.FileMode{path: 0o600, filepath.Dir(path): 0o700} {
		if info, err := os.Stat(name); err != nil || info.Mode().Perm() != want {
			t.Errorf("%s: %v, %v", name, info, err)
		}
	}
	updates <- withdrawn("a", codes.Unavailable) // no decision
	for _, u := range []*secretv1.Update{value("a", "two"), withdrawn("a", codes.PermissionDenied)} {
		updates <- u
		sig := <-s.Orders()
		if got, _ := os.ReadFile(path); sig != unix.SIGHUP || string(got) != string(u.Secret.GetValue()) {
			t.Errorf("%v with %q in the file, after %v", sig, got, u)
		}
	}
	if err := s.Close(); err != nil {
		t.Error(err)
	}
	if _, err := os.Stat(filepath.Dir(path)); err == nil {
		t.Error("the folder is left")
	}
}

func TestProgramIsStopped(t *testing.T) {
	s, updates, _, err := start(t, Flags{Env: []string{"a=A"}, OnChange: "exit"}, value("a", "one"))
	updates <- value("a", "two")
	<-s.Stopping()
	if err != nil || !errors.Is(s.Close(), identity.ErrUnavailable) {
		t.Error("after a change:", err)
	}
	login := value("database/a", "one")
	login.Secret.Id, login.Secret.ExpiresAt = "lease", api.TimeToWire(time.Now().Add(time.Hour))
	s, updates, _, err = start(t, Flags{Env: []string{"database/a=A"}, OnChange: "warn"}, login)
	updates <- withdrawn("database/a", codes.PermissionDenied)
	<-s.Stopping()
	if err != nil || !errors.Is(s.Close(), identity.ErrUnavailable) {
		t.Error("after the end of a login:", err)
	}
}

func TestFilesEndWithTheSVID(t *testing.T) {
	s, updates, env, err := start(t, Flags{Files: []string{"a=A"}, OnChange: "signal:hup"}, value("a", "one"))
	if err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct {
		left time.Duration
		want string
	}{{-time.Second, ""}, {time.Hour, "two"}} {
		u := value("a", "two")
		u.IdentityEndsAt = api.TimeToWire(time.Now().Add(step.left))
		updates <- u
		<-s.Orders()
		if got, _ := os.ReadFile(strings.TrimPrefix(env[0], "A=")); string(got) != step.want {
			t.Fatalf("the file has %q with an SVID that ends in %v", got, step.left)
		}
	}
}

func TestLoginKeepsItsEndOverABreak(t *testing.T) {
	login := value("database/a", "one")
	login.Secret.ExpiresAt = api.TimeToWire(time.Now().Add(time.Hour))
	s, _, _, err := start(t, Flags{Env: []string{"database/a=A", "b=B"}, OnChange: "warn"},
		login, withdrawn("database/a", codes.Unavailable), value("b", "one"))
	if err != nil || s.leases["database/a"].end().Wait() > time.Hour {
		t.Error("the program would outlive its login:", err)
	}
}

func TestProgramIsNotStarted(t *testing.T) {
	for want, u := range map[error]*secretv1.Update{
		identity.ErrInvalid:  value("a", `{"x":"s3cret\u0000"}`),
		identity.ErrNotFound: value("a", "s3cret"),
		identity.ErrDenied:   withdrawn("a", codes.PermissionDenied),
	} {
		_, _, _, err := start(t, Flags{Env: []string{"a#x=A"}, OnChange: "warn"}, u)
		if !errors.Is(err, want) || strings.Contains(err.Error(), "s3cret") {
			t.Errorf("%v: want %v", err, want)
		}
	}
}

func TestBadFlags(t *testing.T) {
	bad := []Flags{
		{Env: []string{"a"}, OnChange: "warn"}, {Env: []string{"a=../b"}, OnChange: "warn"},
		{Env: []string{"../a=A"}, OnChange: "warn"}, {Env: []string{"a=A"}, Files: []string{"b=A"}, OnChange: "warn"},
		{Env: []string{"a=A"}, OnChange: "signal:NO"}, {OnChange: "exit"},
	}
	disk := t.TempDir()
	if memory, _ := durable.OnMemory(disk); !memory {
		bad = append(bad, Flags{Files: []string{"a=A"}, Dir: disk, OnChange: "warn"})
	}
	for _, f := range bad {
		if _, err := New(f); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%+v: %v", f, err)
		}
	}
}

func TestLeftoversAreSwept(t *testing.T) {
	s, _, env, err := start(t, Flags{Files: []string{"a=A"}, OnChange: "warn"}, value("a", "one"))
	if err != nil {
		t.Fatal(err)
	}
	path, foreign := strings.TrimPrefix(env[0], "A="), filepath.Join(s.flags.Dir, "other", "file")
	link := filepath.Join(s.flags.Dir, folderPrefix+"link")
	if err := errors.Join(os.MkdirAll(foreign, 0o700), os.Symlink("other", link)); err != nil {
		t.Fatal(err)
	}
	another := func() { // which gets no secret
		next, _ := parse(s.flags)
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		_, _ = next.Start(ctx, "unix://"+filepath.Join(s.flags.Dir, "absent"), s.log)
		_ = next.Close()
	}
	another()
	if _, err := os.Stat(path); err != nil {
		t.Errorf("a running program lost its file: %v", err)
	}
	s.cancel()
	s.running.Wait()
	s.lock.Close() // as when it is killed
	another()
	if _, err := os.Stat(filepath.Dir(path)); err == nil {
		t.Error("the folder of a dead run is left")
	}
	if _, err := os.Stat(filepath.Join(link, "file")); err != nil {
		t.Errorf("the sweep took what is not its own: %v", err)
	}
}

func TestLoginIsKeptOverARestart(t *testing.T) {
	login := value("database/a", "one")
	login.Secret.Id, login.Secret.ExpiresAt = "lease", api.TimeToWire(time.Now().Add(time.Hour))
	s, updates, _, err := start(t, Flags{Env: []string{"database/a=A", "b=B"}, OnChange: "exit"},
		login, value("b", "one"))
	if err != nil {
		t.Fatal(err)
	}
	updates <- nil
	updates <- value("b", "two")
	<-s.Stopping()
	if err := s.Close(); !strings.Contains(err.Error(), "secret b has changed") {
		t.Errorf("got %v, want a stop for b alone", err)
	}
}

func TestValueTooLargeForAVariable(t *testing.T) {
	_, _, _, err := start(t, Flags{Env: []string{"a=A"}, OnChange: "warn"},
		value("a", strings.Repeat("x", 32*os.Getpagesize())))
	if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), "--secret-file") {
		t.Error(err)
	}
}

func TestLoginInAVariableWarnsAtTheStart(t *testing.T) {
	login := []string{"shop/key=KEY", "database/shop#url=URL"}
	for name, c := range map[string]struct {
		flags Flags
		warns bool
	}{
		"in a variable":   {Flags{Env: login, OnChange: "warn"}, true},
		"with a restart":  {Flags{Env: login, OnChange: "exit"}, false},
		"for a short job": {Flags{Env: login, OnChange: "none"}, false},
		"in a file":       {Flags{Files: login, OnChange: "warn"}, false},
		"another secret":  {Flags{Env: login[:1], OnChange: "warn"}, false},
	} {
		s, err := parse(c.flags)
		if err != nil {
			t.Fatal(err)
		}
		var log strings.Builder
		s.warnOfFixedLogin(slog.New(slog.NewTextHandler(&log, nil)))
		if got := strings.Contains(log.String(), "--on-change exit"); got != c.warns {
			t.Errorf("%s: the log is %q, want a warning: %v", name, log.String(), c.warns)
		}
	}
}
