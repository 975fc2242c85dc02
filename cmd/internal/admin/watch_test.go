package admin

import (
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

// endedWatches reports a rotation in its last phase, and ends each watch with the next of its errors.
type endedWatches struct {
	adminv1.UnimplementedTrustServer
	ends chan error
}

func (m endedWatches) WatchRotation(_ *adminv1.RotationRequest, s grpc.ServerStreamingServer[adminv1.Rotation]) error {
	if len(m.ends) == 0 {
		return status.Error(codes.Unauthenticated, "no new SVID")
	}
	end := <-m.ends
	if err := s.Send(&adminv1.Rotation{Kind: "x509", Phase: "revoke"}); err != nil {
		return err
	}
	return end
}

func TestWatchOutlastsItsSVID(t *testing.T) {
	m, s, socket := endedWatches{ends: make(chan error, 2)}, grpc.NewServer(), filepath.Join(t.TempDir(), "s")
	adminv1.RegisterTrustServer(s, m)
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	go s.Serve(l)
	t.Cleanup(s.Stop)
	revoked := api.ToStatus(fmt.Errorf("%w: %w", identity.ErrDenied, errcode.ErrUntrustedAuthority))
	expired := status.Error(codes.Unauthenticated, "the SVID has expired")
	for name, c := range map[string]struct {
		ends []error
		code int
	}{
		"the rotation revokes it": {[]error{revoked}, cli.ExitOK},
		"it has a successor":      {[]error{expired, revoked}, cli.ExitOK},
		"it has no successor":     {[]error{expired}, cli.ExitDenied},
		"it loses its role":       {[]error{status.Error(codes.PermissionDenied, "no role")}, cli.ExitDenied},
	} {
		for _, end := range c.ends {
			m.ends <- end
		}
		code, out, errOut := runAlone(t, strings.Fields("bundle status --kind x509 --watch -o json --socket "+socket))
		if code != c.code || strings.Contains(out, `"done"`) != (code == cli.ExitOK) {
			t.Errorf("%s: exit code %d, want %d: %s%s", name, code, c.code, out, errOut)
		}
	}
}
