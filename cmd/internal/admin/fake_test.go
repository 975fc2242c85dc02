package admin

import (
	"context"
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/featurelevel"
)

// startFakeMember is "fake-member SOCKET". It serves a fakeMember, and adds two commands to the script: "calls" prints
// the bans, evictions and previews since its last use, and "stop-member" stops the server.
func startFakeMember(t *testing.T, ts *testscript.TestScript, args []string) {
	l, err := net.Listen("unix", ts.MkAbs(args[0]))
	ts.Check(err)
	s, calls := grpc.NewServer(), make(callLog, 100)
	adminv1.RegisterAdminServer(s, fakeMember{callLog: calls})
	adminv1.RegisterPreviewServer(s, fakePreview{callLog: calls})
	adminv1.RegisterDatabasesServer(s, fakeDatabases{})
	adminv1.RegisterMeshServer(s, fakeMesh{})
	adminv1.RegisterIntentionsServer(s, fakeMesh{})
	done := make(chan error, 1)
	go func() { done <- s.Serve(l) }()
	ts.Defer(func() {
		s.Stop()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	ts.SetCmd("stop-member", func(*testscript.TestScript, bool, []string) { s.Stop() })
	ts.SetCmd("calls", func(ts *testscript.TestScript, _ bool, _ []string) {
		var all []string
		for len(calls) > 0 {
			all = append(all, <-calls)
		}
		fmt.Fprintln(ts.Stdout(), strings.Join(all, ", "))
	})
}

type callLog chan string

func (l callLog) note(call string, r *adminv1.NameRequest) {
	l <- fmt.Sprintf("%s %s banned=%t", call, r.Name, r.Banned)
}

// fakeMember lists one object of each kind, and sends request IDs with its errors.
type fakeMember struct {
	adminv1.UnimplementedAdminServer
	callLog
}

type fakePreview struct {
	adminv1.UnimplementedPreviewServer
	callLog
}

// fakeDatabases has the database shop, with one login.
type fakeDatabases struct {
	adminv1.UnimplementedDatabasesServer
}

func (fakeDatabases) ListDatabases(context.Context,
	*adminv1.ListDatabasesRequest) (*adminv1.ListDatabasesResponse, error) {
	return &adminv1.ListDatabasesResponse{Databases: []*adminv1.Database{{Name: "shop"}}}, nil
}

func (fakeDatabases) ListLeases(_ context.Context, r *adminv1.ListLeasesRequest) (*adminv1.ListLeasesResponse, error) {
	if r.Name != "shop" {
		return nil, api.ToStatus(fmt.Errorf("%w: database %s", identity.ErrNotFound, r.Name))
	}
	return &adminv1.ListLeasesResponse{Leases: []*adminv1.Lease{{Database: "shop", Username: "login1"}}}, nil
}

func (fakeMember) ListEntries(context.Context, *adminv1.ListRequest) (*adminv1.ListEntriesResponse, error) {
	return &adminv1.ListEntriesResponse{
		Entries: []*adminv1.Entry{{Id: "ENTRY1", SpiffeId: "spiffe://example.org/web"}},
	}, nil
}

func (fakeMember) ListAgents(context.Context, *adminv1.ListRequest) (*adminv1.ListAgentsResponse, error) {
	return &adminv1.ListAgentsResponse{
		Agents: []*adminv1.Agent{{Id: "spiffe://example.org/countersign/agent/join/a1"}},
	}, nil
}

func (fakeMember) ListKubeClusters(context.Context, *adminv1.ListRequest) (*adminv1.ListKubeClustersResponse, error) {
	return &adminv1.ListKubeClustersResponse{KubeClusters: []*adminv1.KubeCluster{{Name: "prod"}}}, nil
}

func (fakeMember) Status(context.Context, *adminv1.Empty) (*adminv1.StatusResponse, error) {
	return &adminv1.StatusResponse{Members: []*adminv1.StatusResponse_MemberStatus{{Id: "ca-1", Voter: true}}}, nil
}

func (fakeMember) ClusterStatus(context.Context, *adminv1.Empty) (*adminv1.ClusterStatusResponse, error) {
	return &adminv1.ClusterStatusResponse{Level: featurelevel.Oldest}, nil
}

func (fakeMember) GetEntry(ctx context.Context, r *adminv1.NameRequest) (*adminv1.Entry, error) {
	_ = grpc.SetTrailer(ctx, metadata.Pairs(api.RequestIDKey, "abc-7"))
	if r.Name == "there" {
		return &adminv1.Entry{Id: r.Name}, nil
	}
	return nil, api.ToStatus(fmt.Errorf("%w: entry %q", identity.ErrNotFound, r.Name))
}

func (fakeMember) QueryAudit(_ *adminv1.AuditQuery, s grpc.ServerStreamingServer[adminv1.AuditRecords]) error {
	s.SetTrailer(metadata.Pairs(api.RequestIDKey, "abc-8"))
	return api.ToStatus(fmt.Errorf("%w: the log is away", identity.ErrUnavailable))
}

func (m fakeMember) BanAgent(_ context.Context, r *adminv1.NameRequest) (*adminv1.Empty, error) {
	m.note("ban", r)
	return &adminv1.Empty{}, nil
}

func (m fakeMember) EvictAgent(_ context.Context, r *adminv1.NameRequest) (*adminv1.Empty, error) {
	m.note("evict", r)
	return &adminv1.Empty{}, nil
}

func (p fakePreview) BanAgent(_ context.Context, r *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
	p.note("preview", r)
	return &adminv1.PreviewResponse{
		Effects: []string{
			"agent a would be shut out for good", "agent b would be shut out too: it is on the same node",
		},
	}, nil
}
