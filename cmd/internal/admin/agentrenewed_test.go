package admin

import (
	"context"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
)

const byCertificate = "spiffe://a/countersign/agent/x509pop/"

// renewedMachines has the agents 1 to 3 of the machine db, and 4 and 5 of web. Agents 1 and 2 are revoked already, and
// revoking agent 4 fails. It passes on the agents that it revokes or evicts.
type renewedMachines struct {
	adminv1.UnimplementedAdminServer
	adminv1.UnimplementedRevocationsServer
	changed chan string
}

func (renewedMachines) ListAgents(context.Context, *adminv1.ListRequest) (*adminv1.ListAgentsResponse, error) {
	res := &adminv1.ListAgentsResponse{}
	for i, name := range []string{"db", "db", "db", "web", "web"} {
		res.Agents = append(res.Agents, &adminv1.Agent{
			Id: byCertificate + string(rune('1'+i)), Name: name, Revision: uint64(i + 1), State: "away",
			Selectors: []string{"agent:x509-cn:" + name},
		})
	}
	return res, nil
}

func (m renewedMachines) EvictAgent(_ context.Context, req *adminv1.NameRequest) (*adminv1.Empty, error) {
	m.changed <- req.Name
	return &adminv1.Empty{}, nil
}

func (m renewedMachines) CreateRevocation(_ context.Context,
	req *adminv1.CreateRevocationRequest) (*adminv1.Revocation, error) {
	if req.Agent == byCertificate+"4" {
		return nil, status.Error(codes.Internal, "the write failed")
	}
	m.changed <- req.Agent
	return &adminv1.Revocation{Name: req.Agent, Report: &adminv1.RevocationReport{}}, nil
}

func (renewedMachines) GetRevocation(_ context.Context, req *adminv1.RevocationRequest) (*adminv1.Revocation, error) {
	if req.Name != byCertificate+"1" && req.Name != byCertificate+"2" {
		return nil, status.Error(codes.NotFound, "no such revocation")
	}
	return &adminv1.Revocation{Name: req.Name}, nil
}

type emptyPreview struct {
	adminv1.UnimplementedPreviewServer
}

func (emptyPreview) Try(context.Context, *adminv1.TryRequest) (*adminv1.PreviewResponse, error) {
	return &adminv1.PreviewResponse{}, nil
}

func TestNameOfMachineWithEarlierAgents(t *testing.T) {
	m, s, socket := renewedMachines{changed: make(chan string, 5)}, grpc.NewServer(), filepath.Join(t.TempDir(), "s")
	adminv1.RegisterAdminServer(s, m)
	adminv1.RegisterRevocationsServer(s, m)
	adminv1.RegisterPreviewServer(s, emptyPreview{})
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	go s.Serve(l)
	t.Cleanup(s.Stop)
	t.Setenv("COUNTERSIGN_ADMIN_SOCKET", socket)
	for line, want := range map[string]struct {
		changed []string
		code    int
		says    string
	}{
		"revocation create --agent db":        {[]string{"3", "2", "1"}, 0, "revocation show " + byCertificate + "1"},
		"revocation create --agent x509pop/3": {[]string{"3"}, 0, "Created"},
		"revocation create --agent web":       {[]string{"5"}, 1, "repeat the command"},
		"revocation show db":                  {nil, 0, byCertificate + "2"},
		"revocation show web":                 {nil, cli.ExitNotFound, "no such revocation"},
		"agent evict db":                      {[]string{"3"}, 0, "rotations will wait"},

		"revocation create --agent db --dry-run": {nil, 0, "earlier agent " + byCertificate + "1"},
	} {
		code, out, errOut := runAlone(t, strings.Fields(line))
		var changed []string
		for len(m.changed) > 0 {
			changed = append(changed, strings.TrimPrefix(<-m.changed, byCertificate))
		}
		if !slices.Equal(changed, want.changed) || code != want.code || !strings.Contains(out+errOut, want.says) {
			t.Errorf("%s changed %q, exited with %d and printed %q, want %+v", line, changed, code, out+errOut, want)
		}
	}
}
