package admin

import (
	"context"
	"errors"
	"net"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

type failingRevocations struct {
	adminv1.UnimplementedRevocationsServer
	err      error
	failures int32
	calls    atomic.Int32
}

func (f *failingRevocations) CreateRevocation(context.Context,
	*adminv1.CreateRevocationRequest) (*adminv1.Revocation, error) {
	if f.calls.Add(1) <= f.failures {
		return nil, api.ToStatus(f.err)
	}
	return new(adminv1.Revocation), nil
}

func TestRevokeAgain(t *testing.T) {
	for _, row := range []struct {
		err             error
		failures, calls int32
		want            string
	}{
		{identity.ErrUnavailable, 1, 2, ""},
		{identity.ErrUnavailable, 9, 3, "safe to repeat"},
		{identity.ErrDenied, 1, 1, "denied"},
	} {
		a, cmd := new(admin), new(cobra.Command)
		a.target.Socket = filepath.Join(t.TempDir(), "s")
		l, err := net.Listen("unix", a.target.Socket)
		if err != nil {
			t.Fatal(err)
		}
		server, member := grpc.NewServer(), &failingRevocations{err: row.err, failures: row.failures}
		adminv1.RegisterRevocationsServer(server, member)
		go server.Serve(l)
		t.Cleanup(server.Stop)
		cmd.SetContext(t.Context())
		_, err = a.createRevocation(cmd, new(adminv1.CreateRevocationRequest))
		wrong := (err == nil) != (row.want == "") || (err != nil && !strings.Contains(err.Error(), row.want))
		if wrong || member.calls.Load() != row.calls {
			t.Errorf("got the error %v after %d calls, want %q after %d", err, member.calls.Load(), row.want, row.calls)
		}
	}
}

// timedRevocations tells how much time a caller has given.
type timedRevocations struct {
	adminv1.UnimplementedRevocationsServer
	given chan time.Duration
}

func (r timedRevocations) CreateRevocation(ctx context.Context,
	_ *adminv1.CreateRevocationRequest) (*adminv1.Revocation, error) {
	deadline, _ := ctx.Deadline()
	r.given <- time.Until(deadline)
	return nil, api.ToStatus(identity.ErrDenied)
}

func TestRevocationLeavesTimeForTheSearches(t *testing.T) {
	const usual = 15 * time.Second
	for flag, wantLonger := range map[string]bool{"--reason=stolen": true, "--timeout=15s": false} {
		socket := filepath.Join(t.TempDir(), "s")
		l, err := net.Listen("unix", socket)
		if err != nil {
			t.Fatal(err)
		}
		server, member := grpc.NewServer(), timedRevocations{given: make(chan time.Duration, 1)}
		adminv1.RegisterRevocationsServer(server, member)
		go server.Serve(l)
		t.Cleanup(server.Stop)

		cmd := revocationCommand(&admin{behaviours: map[*cobra.Command]behaviour{}})
		cmd.SilenceErrors, cmd.SilenceUsage = true, true
		cmd.SetArgs([]string{"create", "--id", "spiffe://example.org/web", "--socket", socket, flag})
		if err := cmd.ExecuteContext(t.Context()); !errors.Is(err, identity.ErrDenied) {
			t.Fatalf("%s: got %v, want the member's refusal", flag, err)
		}
		if given := <-member.given; (given > usual) != wantLonger {
			t.Errorf("%s: the member has %v, want more than %v: %t", flag, given, usual, wantLonger)
		}
	}
}
