package member

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/server/member/firststart"
	"countersign.io/countersign/store"
)

// testConfig is a member's on loopback, in a short folder of its own, with its keys outside of its data.
func testConfig(t *testing.T, more ...string) *config.Server {
	t.Helper()
	dir, err := os.MkdirTemp("", "cs-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	c, err := config.ParseServer("test", fmt.Appendf(nil, "version: 1\ntrust_domain: example.org\nname: ca-1\n"+
		"listen: %s\nhealth: %s\ndata_dir: %s/data\nadmin_socket: %s/a.sock\nseal: {key: 'file:%s/kek'}\n%s",
		freeAddress(t), freeAddress(t), dir, dir, dir, strings.Join(more, "\n")))
	if err != nil {
		t.Fatal(err)
	}
	c.Backup.Key = cmp.Or(c.Backup.Key, c.Seal.Key) // as an admin sets it who has a copy of that file
	return c
}

// allowNewCA does what "server allow-new-ca" does, if the member needs a grant.
func allowNewCA(c *config.Server) error {
	if hasData(c.DataDir) || c.JoinTokenFile != "" || c.Kubernetes.Forms() {
		return nil
	}
	if err := durable.PrivateDir(c.DataDir); err != nil {
		return fmt.Errorf("opening data_dir: %w", err)
	}
	return firststart.Write(c.DataDir, firststart.Note{State: firststart.Forced, At: time.Now()})
}

func (m *member) testDir() string { return filepath.Dir(m.c.DataDir) }

// startMember runs a member in this process until stop is called. The member gets a copy of c, so that the test can
// change its settings for another use while the member runs.
func startMember(t *testing.T, c *config.Server, edits ...func(*member)) (m *member, w *store.Writer, stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	m = newMember(new(*c), slog.New(slog.DiscardHandler))
	m.version = "dev"
	for _, edit := range edits {
		edit(m)
	}
	if err := allowNewCA(m.c); err != nil {
		t.Fatal(err)
	}
	ready, done := make(chan struct{}), make(chan error, 1)
	go func() { done <- m.serve(ctx, func() { close(ready) }) }()
	stop = sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(stop)
	select {
	case <-ready:
	case err := <-done:
		done <- nil
		t.Fatalf("the member ended: %v", err)
	case <-time.After(time.Minute):
		t.Fatal("the member is not ready")
	}
	return m, m.store.Writer(m.node), stop
}

func (m *member) saveTo(t *testing.T, path string) {
	t.Helper()
	f, err := backup.Create(path, false)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Abort()
	if err := m.saveBackup(context.Background(), f); err != nil {
		t.Fatal(err)
	}
	if err := f.Commit(); err != nil {
		t.Fatal(err)
	}
}

func entry(n int) identity.Entry {
	return identity.Entry{
		ID: fmt.Sprintf("e%06d", n), SPIFFEID: fmt.Sprintf("spiffe://example.org/w/%d", n),
		Selectors: []identity.Selector{identity.Selector(fmt.Sprintf("k8s:ns:n%d", n))},
	}
}

// testMember is a member in this process.
type testMember struct {
	*member
	stop  context.CancelFunc
	done  chan error
	ready chan struct{}
}

func (m *testMember) wait(t *testing.T) {
	t.Helper()
	select {
	case <-m.ready:
	case err := <-m.done:
		t.Fatalf("%s ended: %v", m.c.Name, err)
	case <-time.After(time.Minute):
		t.Fatalf("%s is not ready: %v", m.c.Name, m.member.ready())
	}
}

func (m *member) adminClient(t *testing.T) adminv1.AdminClient {
	t.Helper()
	return adminv1.NewAdminClient(m.adminConn(t))
}

// startHere starts a member in this process, and waits until it is ready.
func startHere(t *testing.T, dir, name, more string, prepare func(*member)) *testMember {
	t.Helper()
	m := launchHere(t, dir, name, more, prepare)
	m.wait(t)
	return m
}

// launchHere starts a member with the extra settings in more, after calling prepare on it.
func launchHere(t *testing.T, dir, name, more string, prepare func(*member)) *testMember {
	t.Helper()
	if err := os.MkdirAll(filepath.Join(dir, name), 0o700); err != nil {
		t.Fatal(err)
	}
	d := filepath.Join(dir, name)
	own, err := os.ReadFile(filepath.Join(d, "own.yaml"))
	if errors.Is(err, fs.ErrNotExist) { // the first start: it keeps its addresses
		own = fmt.Appendf(nil,
			"version: 1\ntrust_domain: leak.test\nname: %s\ndata_dir: %s/data\nlisten: %s\nadmin_socket: %s/s\n"+
				"health: %s\n", name, d, freeAddress(t), d, freeAddress(t))
		err = os.WriteFile(filepath.Join(d, "own.yaml"), own, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(d, "server.yaml")
	if err := os.WriteFile(file, append(own, more...), 0o600); err != nil {
		t.Fatal(err)
	}
	c, err := config.LoadServer(file)
	if err != nil {
		t.Fatal(err)
	}
	m := &testMember{
		member: newMember(c, slog.New(slog.NewTextHandler(logTo{t}, &slog.HandlerOptions{Level: slog.LevelWarn}))),
		done:   make(chan error, 1),
		ready:  make(chan struct{}),
	}
	m.version = "dev"
	prepare(m.member)
	if err := allowNewCA(c); err != nil {
		t.Fatal(err)
	}
	var ctx context.Context
	ctx, m.stop = context.WithCancel(context.Background())
	go func() { m.done <- m.serve(ctx, func() { close(m.ready) }) }()
	t.Cleanup(m.stop)
	return m
}

// logTo writes to the test's log, as long as there is one.
type logTo struct{ t *testing.T }

func (l logTo) Write(p []byte) (int, error) { return len(p), nil }

func until(t *testing.T, what string, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !ok(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("never happened: %s", what)
		}
	}
}

func shortDir(t *testing.T) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "cs-") // sockets live in it
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

func openClose(t *testing.T, c *config.Server) error {
	t.Helper()
	d, err := openDataDir(context.Background(), c, nil)
	if err != nil {
		return err
	}
	return d.Close()
}

// freeAddress reserves a port. One that the kernel chose could go to another test before the member binds it.
func freeAddress(t *testing.T) string {
	t.Helper()
	address, err := cluster.FreeAddress()
	if err != nil {
		t.Fatal(err)
	}
	return address
}

func openDataDir(ctx context.Context, c *config.Server, f *former) (*datadir.Dir, error) {
	if err := allowNewCA(c); err != nil {
		return nil, err
	}
	return newMember(c, slog.New(slog.DiscardHandler)).openDataDir(ctx, f)
}

// dirOf is the configuration's data folder, not opened.
func dirOf(t *testing.T, c *config.Server) *datadir.Dir {
	t.Helper()
	d, err := datadir.At(c)
	if err != nil {
		t.Fatal(err)
	}
	return d
}

func (m *member) adminConn(t *testing.T) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient("unix:"+m.c.AdminSocket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}
