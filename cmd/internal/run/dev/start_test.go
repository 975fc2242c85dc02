package dev

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/check"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/cluster"
)

// installation runs a member and an agent in this process, and collects their warnings and errors.
type installation struct {
	*testing.T
	dir string

	mu     sync.Mutex
	logged strings.Builder
}

func newInstallation(t *testing.T) *installation {
	dir, err := os.MkdirTemp("", "cs-") // short enough for sockets
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return &installation{T: t, dir: dir}
}

func (n *installation) Write(p []byte) (int, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.logged.Write(p)
}

func (n *installation) warnings() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.logged.String()
}

func (n *installation) must(err error) {
	n.Helper()
	if err != nil {
		n.Fatal(err)
	}
}

func (n *installation) address() string {
	address, err := cluster.FreeAddress()
	n.must(err)
	return address
}

func (n *installation) until(reached func() error) {
	n.Helper()
	for end := time.Now().Add(2 * time.Minute); ; time.Sleep(50 * time.Millisecond) {
		if err := reached(); err == nil {
			return
		} else if time.Now().After(end) {
			n.Fatalf("%v\n%s", err, n.warnings())
		}
	}
}

// start runs a program until the test ends, and returns when it is ready.
func (n *installation) start(run func(ctx context.Context, log *slog.Logger, ready func()) error) {
	log := slog.New(slog.NewTextHandler(n, &slog.HandlerOptions{Level: slog.LevelWarn}))
	ready, ended := make(chan struct{}), make(chan error, 1)
	go func() {
		ended <- run(n.Context(), log, sync.OnceFunc(func() { close(ready) }))
		close(ended)
	}()
	n.Cleanup(func() { <-ended })
	select {
	case <-ready:
	case err := <-ended:
		n.Fatalf("it ended before it was ready: %v", err)
	}
}

func (n *installation) connect(socket string) *grpc.ClientConn {
	conn, err := grpc.NewClient("unix:"+filepath.Join(n.dir, socket),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	n.must(err)
	n.Cleanup(func() { conn.Close() })
	return conn
}

func (n *installation) startDev() *grpc.ClientConn {
	d := &Domain{
		Dir: n.dir, TrustDomain: "dev.test", Listen: n.address(), Health: n.address(), AgentHealth: n.address(),
		Version: "dev", LogLevel: "warn",
	}
	n.start(func(ctx context.Context, log *slog.Logger, ready func()) error {
		d.Ready = func(_, _, _ string) { ready() }
		return d.Run(ctx, log)
	})
	return n.connect("admin.sock")
}

// overload matches what a member and an agent rightly log if the machine is too busy to answer in time.
var overload = regexp.MustCompile(`too unhealthy to be the leader|(?i)deadline ?exceeded`)

// The simulation demands the same of three members and their agents, on virtual time.
func TestHealthyFirstStartLogsNoWarning(t *testing.T) {
	n := newInstallation(t)
	n.startDev()
	for line := range strings.Lines(n.warnings()) {
		keyInMemory := strings.Contains(line, "is on a tmpfs") // the temporary directory may be one
		if !overload.MatchString(line) && !keyInMemory {
			t.Error(line)
		}
	}
}

// The tutorial ends with such a rotation. Neither it nor the agent of an earlier start may cause a finding.
func TestCheckPassesAfterATaintingRotation(t *testing.T) {
	n := newInstallation(t)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	earlier := &Domain{
		Dir: n.dir, Listen: anyPort, Health: anyPort, AgentHealth: anyPort, Version: "dev",
		Ready: func(_, _, _ string) { stop() },
	}
	n.must(earlier.Run(ctx, slog.New(slog.DiscardHandler)))

	conn := n.startDev()
	trust, soon := adminv1.NewTrustClient(conn), durationpb.New(time.Second)
	n.until(func() error { // the cluster may still be raising its level
		_, err := trust.Rotate(t.Context(),
			&adminv1.RotateRequest{Kind: "x509", Taint: true, AckDeadline: soon, UseDeadline: soon})
		return err
	})
	n.until(func() error {
		res, err := trust.GetRotation(t.Context(), &adminv1.RotationRequest{Kind: "x509"})
		if err == nil && res.Rotations[0].Phase != string(identity.RotationDone) {
			err = fmt.Errorf("the rotation has not ended: %v", res)
		}
		return err
	})
	var r check.Report
	n.until(func() error {
		r = check.Report{}
		if err := r.AskMember(t.Context(), conn); err != nil {
			return err
		}
		r.SortAndFilter([]string{"disk"})
		if len(r.Findings) > 0 {
			return fmt.Errorf("check finds %v", r.Findings)
		}
		return nil
	})

	// The manual's table comes from check.Kinds, which must name exactly the checks that exist.
	made := append(r.Examined, "agent-here", "machine-agent", "machine-services", "machine-sockets") // of the command
	var listed []string
	for _, k := range check.Kinds {
		listed = append(listed, k.Name)
	}
	slices.Sort(made)
	if slices.Sort(listed); !slices.Equal(made, listed) {
		t.Errorf("the checks are\n%v, and check.Kinds lists\n%v", made, listed)
	}
}
