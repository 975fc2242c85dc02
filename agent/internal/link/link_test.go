package link

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/api/capability"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// If a response reveals a rotation before the push does, a slightly lagging member is not mistaken for a recovered
// cluster.
func TestRotationIsNoRecovery(t *testing.T) {
	var l Link
	l.RecordRevision(101, 5)
	push := func(revision, sequence uint64) *nodev1.SyncResponse {
		return &nodev1.SyncResponse{
			Revision: revision,
			Message: &nodev1.SyncResponse_State{
				State: &nodev1.State{Bundles: &nodev1.State_Bundles{Own: &workloadv1.Bundle{Sequence: sequence}}},
			},
		}
	}
	if l.IsNewHistory(push(100, 6)) {
		t.Error("a rotation is taken for a recovery")
	}
	if !l.IsNewHistory(push(100, 4+identity.RecoveredBy)) {
		t.Error("a recovery is not known")
	}
}

var td = agenttest.TrustDomain()

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// member is an in-memory member that opens Sync streams at a fixed revision, and answers probes unless it is frozen.
type member struct {
	nodev1.UnimplementedNodeServer
	healthv1.UnimplementedHealthServer
	revision uint64
	frozen   bool
	readyAt  time.Time     // it holds its streams until then
	roots    [][]byte      // of its first push
	ca       *agenttest.CA // nil: the cluster's
}

func (m *member) Sync(stream nodev1.Node_SyncServer) error {
	retry.Sleep(stream.Context(), time.Until(m.readyAt))
	full := capability.OfMember(&nodev1.State{Bundles: &nodev1.State_Bundles{}, Members: &nodev1.State_Members{}})
	if m.roots != nil {
		full.Bundles.Own = &workloadv1.Bundle{X509Authorities: m.roots}
	}
	err := stream.Send(&nodev1.SyncResponse{
		Revision: m.revision, Current: new(true), Message: &nodev1.SyncResponse_State{State: full},
	})
	<-stream.Context().Done()
	return err
}

func (m *member) Check(ctx context.Context, _ *healthv1.HealthCheckRequest) (*healthv1.HealthCheckResponse, error) {
	if m.frozen {
		<-ctx.Done()
		return nil, status.Error(codes.DeadlineExceeded, "frozen")
	}
	return &healthv1.HealthCheckResponse{Status: healthv1.HealthCheckResponse_SERVING}, nil
}

// linkTo serves the members as m0:1, m1:1 and so on, and returns a link that tries the first before the others.
func linkTo(t *testing.T, members ...*member) *Link {
	ca, listeners := agenttest.NewCA(), map[string]*bufconn.Listener{}
	for i, m := range members {
		key, by := agenttest.NewKey(), cmp.Or(m.ca, ca)
		leaf := by.Leaf("spiffe://example.org/countersign/member/m", key.Public(), time.Hour, nil)
		cert := &tls.Certificate{Certificate: [][]byte{leaf, by.Issuer.Raw, by.Root.Raw}, PrivateKey: key}
		srv, lis := grpc.NewServer(grpc.Creds(credentials.NewServerTLSFromCert(cert))), bufconn.Listen(1<<16)
		nodev1.RegisterNodeServer(srv, m)
		healthv1.RegisterHealthServer(srv, m)
		go func() { _ = srv.Serve(lis) }()
		t.Cleanup(srv.Stop)
		listeners[fmt.Sprintf("m%d:1", i)] = lis
	}
	l := New(Config{
		Servers: slices.Collect(maps.Keys(listeners)),
		Log:     slog.New(slog.DiscardHandler),
		Anchors: func() trust.Anchors { return trust.Anchors{Domain: td, Pin: ca.Pin()} },
		Own:     func() *trust.AgentSVID { return nil },
		Dial:    func(ctx context.Context, addr string) (net.Conn, error) { return listeners[addr].DialContext(ctx) },

		UntilFirstLoss: func(_ time.Time, limit time.Duration) time.Duration { return limit },
	})
	l.SetMembers([]string{"m0:1"})
	return l
}

func TestConnectChoosesAMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		current, foreign := &member{revision: 10}, &member{revision: 10, ca: agenttest.NewCA()}
		for name, row := range map[string]struct {
			members []*member
			want    string // empty: none
			lags    bool
		}{
			"the first":         {[]*member{current, current}, "m0:1", false},
			"not one that lags": {[]*member{{revision: 9}, current}, "m1:1", false},
			"the least lagging": {[]*member{{revision: 8}, {revision: 9}}, "m1:1", true},
			"not another CA's":  {[]*member{foreign, current}, "m1:1", false},
			"only another CA's": {[]*member{foreign}, "", false},
		} {
			l := linkTo(t, row.members...)
			l.RecordRevision(10, 0)
			s, err := l.Connect(t.Context(), AttemptTimeout, 0)
			if err != nil {
				if row.want != "" || !errors.Is(err, identity.ErrUnavailable) {
					t.Errorf("%s: %v", name, err)
				}
				continue
			}
			s.Close()
			if s.Addr != row.want || s.Lags() != row.lags {
				t.Errorf("%s: connected to %s, which lags: %v", name, s.Addr, s.Lags())
			}
			if err := s.SoftenRefusal(identity.ErrDenied); errors.Is(err, identity.ErrDenied) == row.lags {
				t.Errorf("%s: its refusal counts as %v", name, err)
			}
		}
	})
}

func TestCallFailsOver(t *testing.T) {
	for name, row := range map[string]struct {
		frozen bool
		answer error // of the first member, after three seconds
		moves  bool
	}{
		"slow":         {false, nil, false},
		"bad request":  {false, identity.ErrInvalid, false},
		"rate limited": {false, identity.ErrExhausted, false},
		"frozen":       {true, nil, true},
		"unavailable":  {false, identity.ErrUnavailable, true},
		"bad response": {false, fault.ErrBadResponse, true},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := linkTo(t, &member{frozen: row.frozen}, &member{})
			first := must(l.Connect(t.Context(), AttemptTimeout, 0))
			defer first.Close()
			l.Demote(first.Addr)
			second := must(l.Connect(t.Context(), AttemptTimeout, 0))
			defer second.Close()
			l.Use(first)
			go func() { <-first.Done(); l.Use(second) }()
			defer first.StopSync()
			moved := false
			err := l.Call(t.Context(), l.Slack, func(ctx context.Context, s *Session) error {
				if moved = s.Addr == "m1:1"; moved {
					return nil
				}
				retry.Sleep(ctx, 3*time.Second)
				return cmp.Or(ctx.Err(), row.answer)
			})
			if moved != row.moves || moved && err != nil || !moved && !errors.Is(err, row.answer) {
				t.Errorf("%s: moved: %v, error: %v", name, moved, err)
			}
		})
	}
}

func TestRetiredSessionFinishesItsCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := linkTo(t, &member{})
		l.Use(must(l.Connect(t.Context(), AttemptTimeout, 0)))
		s := must(l.Acquire(t.Context()))
		l.Down(errors.New("all members are away"))
		l.Retire(s)
		if _, err := l.Acquire(t.Context()); !errors.Is(err, identity.ErrUnavailable) {
			t.Errorf("a new call: %v", err)
		}
		if _, err := healthv1.NewHealthClient(s.Conn).Check(t.Context(), &healthv1.HealthCheckRequest{}); err != nil {
			t.Errorf("a call on the acquired session failed: %v", err)
		}
		l.Release(s)
		if got := s.Conn.GetState(); got != connectivity.Shutdown {
			t.Errorf("after the last call the connection is %v", got)
		}
	})
}

// The bundles of many partners, or a batch of workloads with many identities, exceed gRPC's default of 4 MiB.
func TestLargeResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, err := linkTo(t, &member{roots: [][]byte{make([]byte, 5<<20)}}).Connect(t.Context(), AttemptTimeout, 0)
		if err != nil {
			t.Fatal(err)
		}
		s.Close()
	})
}
