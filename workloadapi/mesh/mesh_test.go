package mesh

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/delta"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/workloadapi"
)

const db, web = "spiffe://example.org/db", "spiffe://example.org/web"

// node is an agent behind real sockets. A caller is db on the node's socket, and web on a volume's.
type node struct {
	workloadapi.Source
	ctx            context.Context
	public, volume meshv1.MeshClient
	ends           time.Time
	renamed        atomic.Bool // every caller has another identity now
	set            atomic.Pointer[api.Rules]
	revoked        atomic.Pointer[api.Revoked]
	held           atomic.Pointer[delta.Held]
	memo           atomic.Pointer[atomic.Value] // of the last call
	changed        retry.Broadcast
	reported       chan []identity.Traffic
	proxies        atomic.Int32 // that have begun to run
	crashed        chan bool    // for each that has ended
}

type memoSpy struct {
	Sockets
	node *node
}

func (s memoSpy) Memo(ctx context.Context) *atomic.Value {
	memo := s.Sockets.Memo(ctx)
	s.node.memo.Store(memo)
	return memo
}

// asAgent is the node as the Workload API sees it.
type asAgent struct{ *node }

func (asAgent) Revocations(context.Context) (*revocation.Set, error) { return nil, nil }

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func codeOf[T any](_ T, err error) codes.Code { return status.Code(err) }

func newNode(t *testing.T) *node {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	n := &node{
		ctx: metadata.AppendToOutgoingContext(ctx, "workload.spiffe.io", "true"), ends: time.Now().Add(time.Hour),
		reported: make(chan []identity.Traffic, 8), crashed: make(chan bool, 64),
	}
	dir := must(os.MkdirTemp("", "mesh")) // short enough for a socket
	t.Cleanup(func() { os.RemoveAll(dir) })
	s := must(workloadapi.New(workloadapi.Config{
		Path: filepath.Join(dir, "n"), Source: asAgent{n}, Attestor: n,
		Limits: workloadapi.Limits{Caller: workloadapi.Quota{Streams: 2}},
	}))
	Register(memoSpy{s, n}, n, nil)
	must(s.Open(filepath.Join(dir, "v"), 0, "web", func(context.Context) (*attestor.Workload, error) {
		return &attestor.Workload{Key: web}, nil
	}))
	var wg sync.WaitGroup
	wg.Go(func() { s.Run(ctx) })
	t.Cleanup(wg.Wait)
	dial := func(name string) meshv1.MeshClient {
		c := must(grpc.NewClient("unix://"+filepath.Join(dir, name), grpc.WithStaticStreamWindowSize(64<<10),
			grpc.WithTransportCredentials(insecure.NewCredentials())))
		t.Cleanup(func() { c.Close() })
		return meshv1.NewMeshClient(c)
	}
	n.public, n.volume = dial("n"), dial("v")
	n.revoked.Store(&api.Revoked{})
	n.publish(&api.Rules{ValidUntil: n.ends.Add(-time.Minute)})
	return n
}

func (n *node) Attest(context.Context, *attestor.Peer) (*attestor.Workload, error) {
	return &attestor.Workload{Key: db}, nil
}

func (n *node) Current(ctx context.Context, attest attestor.Func) (*identity.Update, error) {
	id := must(attest(ctx)).Key
	if n.renamed.Load() {
		id += "2"
	}
	return &identity.Update{SVIDs: []identity.X509SVID{{ID: spiffeid.RequireFromString(id), NotAfter: n.ends}}}, nil
}

func (n *node) Updates(ctx context.Context, attest attestor.Func, send func(*identity.Update) error) error {
	for {
		changed := n.changed.Changed()
		if err := send(must(n.Current(ctx, attest))); err != nil {
			return err
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (n *node) Rules(*identity.X509SVID) (*api.Rules, <-chan struct{}, error) {
	changed := n.changed.Changed()
	if set := n.set.Load(); set != nil {
		return set, changed, nil
	}
	return nil, nil, identity.ErrUnavailable
}

func (n *node) Report(_ *identity.X509SVID, _ string, _ uint64, traffic []identity.Traffic, _ bool) error {
	n.reported <- traffic
	return nil
}

func (n *node) publish(set *api.Rules) { n.set.Store(set); n.changed.Notify() }

func (n *node) Revoked() (*api.Revoked, <-chan struct{}) {
	changed := n.changed.Changed()
	return n.revoked.Load(), changed
}

func (n *node) Revocations() (*delta.Held, <-chan struct{}) {
	changed := n.changed.Changed()
	return n.held.Load(), changed
}

func (*node) CountAlgorithms(string, []string) func() { return func() {} }

func (*node) CountProxy(string, bool) func() { return func() {} }

func (n *node) ProxyRuns(string) func(bool) {
	n.proxies.Add(1)
	return func(crashed bool) { n.crashed <- crashed }
}

func TestWhichEndsOfAProxyAreCrashes(t *testing.T) {
	for name, c := range map[string]struct {
		shouldRun []bool // of each report
		renamed   bool
		want      bool
	}{
		"without notice":        {shouldRun: []bool{true}, want: true},
		"after a stop":          {shouldRun: []bool{true, false}},
		"of the SDK or a pod":   {shouldRun: []bool{false}},
		"with its ID withdrawn": {shouldRun: []bool{true}, renamed: true},
	} {
		t.Run(name, func(t *testing.T) {
			n := newNode(t)
			ctx, end := context.WithCancel(n.ctx)
			defer end()
			stream := must(n.public.WatchRules(ctx, &meshv1.WatchRulesRequest{SpiffeId: db, ReadsStamps: true}))
			must(stream.Recv())
			for _, says := range c.shouldRun {
				call := n.ctx
				if says {
					call = callmeta.SayShouldRun(call)
				}
				must(n.public.Report(call, &meshv1.ReportRequest{Reporter: "proxy", Sequence: 1}))
			}

			if c.renamed {
				n.renamed.Store(true)
				n.changed.Notify()
			} else {
				end()
			}
			if got := <-n.crashed; got != c.want {
				t.Errorf("crashed = %v, want %v", got, c.want)
			}
		})
	}
}

func TestProxyThatOnlyMakesCallsIsNoDestination(t *testing.T) {
	n := newNode(t)
	must(must(n.public.WatchRules(n.ctx, &meshv1.WatchRulesRequest{SpiffeId: db, OnlyRevoked: true})).Recv())
	if got := n.proxies.Load(); got != 0 {
		t.Errorf("%d proxies are counted, want none", got)
	}
}

func TestRevocationsComeBeforeAllElse(t *testing.T) {
	n := newNode(t)
	w := must(n.public.WatchRules(n.ctx,
		&meshv1.WatchRulesRequest{SpiffeId: db, TakesRevocations: true, ReadsStamps: true}))
	envoy := must(n.public.WatchRules(n.ctx, &meshv1.WatchRulesRequest{SpiffeId: db, ReadsStamps: true}))
	if must(envoy.Recv()).Revoked == nil || must(envoy.Recv()).SpiffeId != db {
		t.Fatal("the follower for an Envoy must get the authorities and the rules, and nothing else")
	}
	var set *revocation.Set
	for i, history := range []uint64{0, 0, 1} {
		set = set.With(revocation.Record{Serial: revocation.Serial{19: byte(i + 1)}})
		n.held.Store(&delta.Held{Set: set, History: history})
		n.changed.Notify()
		got := must(w.Recv()).Revocations
		if len(got.GetRecords()) != []int{1, 1, 3}[i] || got.Whole != (i != 1) || got.Anew != (i == 2) {
			t.Fatalf("delta %d: %v", i, got)
		}
		if i == 0 && (must(w.Recv()).Revoked == nil || must(w.Recv()).SpiffeId != db) {
			t.Fatal("want the authorities, and then the rules")
		}
	}
}

func TestOldProxyGetsNoRules(t *testing.T) {
	n := newNode(t)
	w := must(n.public.WatchRules(n.ctx, &meshv1.WatchRulesRequest{SpiffeId: db, TakesRevocations: true}))
	m, err := w.Recv()
	if status.Code(err) != codes.PermissionDenied || !strings.Contains(err.Error(), "too old for the agent") {
		t.Errorf("got %v and the error %v, want a denial which says that the proxy is too old", m, err)
	}
}

// onlyRules skips the lists of revoked authorities.
type onlyRules struct{ meshv1.Mesh_WatchRulesClient }

func (s onlyRules) Recv() (*meshv1.RuleSet, error) {
	for {
		if m, err := s.Mesh_WatchRulesClient.Recv(); m.GetRevoked() == nil {
			return m, err
		}
	}
}

func (n *node) watch(c meshv1.MeshClient, id string) meshv1.Mesh_WatchRulesClient {
	return onlyRules{must(c.WatchRules(n.ctx, &meshv1.WatchRulesRequest{SpiffeId: id, ReadsStamps: true}))}
}

func TestRevokedComesFirstAndAfterAChange(t *testing.T) {
	for _, only := range []bool{false, true} {
		n := newNode(t)
		w := must(n.public.WatchRules(n.ctx,
			&meshv1.WatchRulesRequest{SpiffeId: db, OnlyRevoked: only, ReadsStamps: !only}))
		if must(w.Recv()).Revoked == nil || !only && must(w.Recv()).SpiffeId != db {
			t.Fatal("want the list, and then the rules")
		}
		n.revoked.Store(&api.Revoked{IDs: []string{"aa"}})
		n.changed.Notify()
		if m := must(w.Recv()); len(m.Revoked.GetIds()) != 1 {
			t.Errorf("only revoked: %v: got %v", only, m)
		}
	}
}

func TestCallersGetOnlyTheirOwnRules(t *testing.T) {
	n := newNode(t)
	bare := must(n.public.WatchRules(t.Context(), &meshv1.WatchRulesRequest{SpiffeId: db}))
	if got := codeOf(bare.Recv()); got != codes.InvalidArgument {
		t.Errorf("without the header: %v", got)
	}
	for i, c := range []struct {
		client meshv1.MeshClient
		id     string
		want   codes.Code
	}{
		{n.public, web, codes.PermissionDenied}, {n.volume, db, codes.PermissionDenied},
		{n.public, "spiffe://example.org/*", codes.InvalidArgument}, {n.volume, web, codes.OK},
		{n.public, db, codes.OK}, {n.public, db, codes.OK}, {n.public, db, codes.Unavailable}, // the limit of streams
	} {
		if got := codeOf(n.watch(c.client, c.id).Recv()); got != c.want {
			t.Errorf("case %d: %v, want %v", i, got, c.want)
		}
	}
	if n.publish(nil); codeOf(n.watch(n.volume, web).Recv()) != codes.Unavailable {
		t.Error("the source's error does not reach the proxy")
	}
}

func TestPartsConfirmationsAndAStuckProxy(t *testing.T) {
	n := newNode(t)
	stuck, w := n.watch(n.volume, web), n.watch(n.public, db)
	must(stuck.Recv())
	if m := must(w.Recv()); m.Unchanged || m.More || !m.ValidUntil.AsTime().Before(n.ends) {
		t.Errorf("the empty set: %v", m)
	}
	part := must(proto.Marshal(&meshv1.RuleSet{Rules: slices.Repeat([]*meshv1.Intention{{To: db}}, 1000)}))
	set := api.Rules{Digest: []byte{1}, Parts: slices.Repeat([][]byte{part}, 100)}
	n.publish(&set)
	rules := 0
	for more := true; more; {
		m := must(w.Recv())
		rules, more = rules+len(m.Rules), m.More
	}
	longer := set
	longer.ValidUntil = n.ends.Add(time.Hour)
	n.publish(&longer)
	if m := must(w.Recv()); rules != 100_000 || !m.Unchanged || m.Rules != nil || !m.ValidUntil.AsTime().Equal(n.ends) {
		t.Errorf("%d rules, then %v", rules, m)
	}
	n.renamed.Store(true)
	if n.changed.Notify(); codeOf(w.Recv()) != codes.PermissionDenied {
		t.Error("the stream outlives the identity")
	}
}

func TestCallersReportOnlyTheirOwnTraffic(t *testing.T) {
	n := newNode(t)
	count := func(to string, port uint32) *meshv1.Traffic {
		return &meshv1.Traffic{Kind: "connection", To: to, Port: port, Count: 1, Last: api.TimeToWire(n.ends)}
	}
	for i, c := range []struct {
		reporter string
		second   *meshv1.Traffic
		want     codes.Code
	}{
		{"p", count(web, 1), codes.PermissionDenied}, {"p", count(db, 65537), codes.InvalidArgument},
		{"", count(db, 1), codes.InvalidArgument}, {"p", count(db, 2), codes.OK},
	} {
		if got := codeOf(n.public.Report(n.ctx, &meshv1.ReportRequest{
			Reporter: c.reporter, Sequence: 1, Traffic: []*meshv1.Traffic{count(db, 1), c.second},
		})); got != c.want {
			t.Fatalf("case %d: %v, want %v", i, got, c.want)
		}
	}
	if got := <-n.reported; len(n.reported) != 0 || len(got) != 2 || got[0].Last.After(time.Now()) {
		t.Errorf("%+v", got)
	}
	if must(n.public.Report(n.ctx,
		&meshv1.ReportRequest{Reporter: "p", Sequence: 2, Last: true})); len(n.reported) != 1 {
		t.Error("an empty last report is dropped")
	}
}

func TestLastReportAfterTheIdentity(t *testing.T) {
	n := newNode(t)
	report := func(c meshv1.MeshClient, to string) codes.Code {
		return codeOf(c.Report(n.ctx, &meshv1.ReportRequest{
			Reporter: "p", Sequence: 1, Traffic: []*meshv1.Traffic{{Kind: "cut", To: to, Port: 1, Count: 1}},
		}))
	}
	w := n.watch(n.public, db)
	must(w.Recv())
	n.renamed.Store(true)
	if n.changed.Notify(); codeOf(w.Recv()) != codes.PermissionDenied || report(n.public, db) != codes.OK {
		t.Fatal("the stream goes on, or the cuts are refused")
	}
	if report(n.volume, db) != codes.PermissionDenied || report(n.public, web) != codes.PermissionDenied {
		t.Error("the grace covers another connection or name")
	}
	last := n.memo.Load().Load().(watched)
	n.memo.Load().Store(watched{last.svid, last.until.Add(-reportGrace), last.shouldRun})
	if codeOf(n.watch(n.public, db).Recv()) != codes.PermissionDenied ||
		report(n.public, db) != codes.PermissionDenied {
		t.Error("the grace does not end, or a refused stream renews it")
	}
}
