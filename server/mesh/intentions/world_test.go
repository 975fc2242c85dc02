package intentions

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

const home = "spiffe://example.org/"

// world is a cluster whose members share one store and talk gRPC in memory. The embedded service is member m1.
type world struct {
	*Service
	t     *testing.T
	td    spiffeid.TrustDomain
	state *storetest.State
	now   time.Time
	ports map[string]*bufconn.Listener
}

func newWorld(t *testing.T) *world {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	w := &world{
		t: t, td: td, state: storetest.New(t, td, store.Level), now: time.Now(), ports: map[string]*bufconn.Listener{},
	}
	w.Service = w.member("m1")
	return w
}

// member adds a member without agents or audit files.
func (w *world) member(id string) *Service {
	s := New(Config{
		Self: peers.Self{
			TrustDomain: w.td, MemberID: id, Now: func() time.Time { return w.now }, Log: slog.New(slog.DiscardHandler),
		},
		State: w.state, Cluster: w, QueryAudit: new(audit.Log).Query,
		Delivery: func(identity.Pattern, uint64) []livesvids.Delivery { return nil },
	})
	s.cfg.Planner = effects.New(effects.Config{Self: s.cfg.Self, State: w.state, Leases: w.state.Leases})
	s.cfg.Writes = write.New(w.state, write.Config{
		Planner:     func() *effects.Planner { return s.cfg.Planner },
		ReadBarrier: func(context.Context) error { return nil },
	})
	g := grpc.NewServer()
	memberv1.RegisterRulesServer(g, struct {
		memberv1.UnsafeRulesServer
		*Service
	}{Service: s})
	w.serve(id, g)
	return s
}

func (w *world) serve(id string, g *grpc.Server) {
	w.ports[id] = bufconn.Listen(1 << 16)
	go g.Serve(w.ports[id])
	w.t.Cleanup(g.Stop)
}

// addSilent adds a member that is down, one of the first release, and one that takes m1 for removed.
func (w *world) addSilent() {
	w.serve("down", grpc.NewServer())
	w.ports["down"].Close()
	w.serve("old", grpc.NewServer())
	w.intercept("wary", func(context.Context) error { return identity.ErrDenied })
}

// intercept adds a member at which every call ends before it reaches a handler.
func (w *world) intercept(id string, end func(context.Context) error) {
	w.serve(id, grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		return end(stream.Context())
	})))
}

func (w *world) Members() (out []peers.MemberStatus) {
	for id := range w.ports {
		out = append(out, peers.MemberStatus{ID: id})
	}
	return out
}

func (w *world) Dial(_ context.Context, m identity.Member) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+m.ID, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return w.ports[m.ID].DialContext(ctx)
		}))
}

// rule reads "ID ACTION FROM TO", followed by any of a path, a port of one digit and "shadow".
func rule(text string) *adminv1.PutIntentionRequest {
	words := strings.Fields(text)
	r := &meshv1.Intention{Id: words[0], Action: words[1], From: home + words[2], To: home + words[3]}
	for _, word := range words[4:] {
		switch word[0] {
		case '/':
			r.Http = append(r.Http, &meshv1.HTTPMatch{Path: word})
		case 's':
			r.Shadow = true
		default:
			r.Ports = append(r.Ports, uint32(word[0]-'0'))
		}
	}
	return &adminv1.PutIntentionRequest{Intention: r}
}

func (w *world) create(req *adminv1.PutIntentionRequest) *adminv1.PutIntentionResponse {
	w.t.Helper()
	res, err := w.CreateIntention(local(w.t), req)
	w.state.Must(err)
	return res
}

// record gives a member a real audit log with the events, written so long ago.
func (w *world) record(s *Service, dir string, ago time.Duration, events ...audit.Event) {
	l, err := audit.New(audit.Config{
		Member: s.cfg.MemberID, Dir: dir + "/audit", Reserve: 1 << 16, Deadline: time.Minute,
		Now: func() time.Time { return w.now.Add(-ago) },
	})
	w.state.Must(err)
	ctx, cancel := context.WithCancel(w.t.Context())
	done := make(chan error, 1)
	go func() { done <- l.Run(ctx) }()
	for l.Ready() != nil {
		time.Sleep(time.Millisecond)
	}
	err = l.Record(ctx, events...)
	cancel()
	w.state.Must(<-done)
	w.state.Must(err)
	s.cfg.QueryAudit = l.Query
}

// local returns the context of a call on the admin socket.
func local(t testing.TB) context.Context {
	return rpc.WithCall(t.Context(), rpc.Call{Caller: rpc.Caller{Kind: rpc.Local}})
}
