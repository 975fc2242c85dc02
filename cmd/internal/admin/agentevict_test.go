package admin

import (
	"context"
	"net"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
)

// failingEvictions can evict only the agent 1.
type failingEvictions struct {
	adminv1.UnimplementedAdminServer
}

func (failingEvictions) EvictAgent(_ context.Context, req *adminv1.NameRequest) (*adminv1.Empty, error) {
	if req.Name != joined+"1" {
		return nil, status.Error(codes.Unavailable, "there is no leader")
	}
	return &adminv1.Empty{}, nil
}

func (emptyPreview) EvictAgent(context.Context, *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
	return &adminv1.PreviewResponse{}, nil
}

func TestInterruptedEvictionSaysHowFarItGot(t *testing.T) {
	s, socket := grpc.NewServer(), filepath.Join(t.TempDir(), "s")
	adminv1.RegisterAdminServer(s, failingEvictions{})
	adminv1.RegisterPreviewServer(s, emptyPreview{})
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	go s.Serve(l)
	t.Cleanup(s.Stop)

	t.Setenv("COUNTERSIGN_ADMIN_SOCKET", socket)
	code, _, got := runAlone(t, []string{"agent", "evict", joined + "1", joined + "2", joined + "3"})
	const want = "evicted 1 of 3 agents, and stopped at " + joined + "2"
	if code != cli.ExitUnavailable || !strings.Contains(got, want) {
		t.Errorf("the command exited with %d and printed %q, want %d and %q", code, got, cli.ExitUnavailable, want)
	}
}
