// Package world runs a whole member in a test's process, with all services wired and the real store, but without Raft.
// World is the plain member. The other worlds build on it, and add the records that tests of secrets, providers, people
// or scopes need.
//
// A service keeps the tests that need a world in its files wired_*_test.go. They belong to its external test package,
// because this package imports every service. Its other tests use package servertest, which imports none.
package world

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/authority"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/cluster/membership"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

const (
	Issuer  = "https://kube.test"
	Cluster = "c1"
)

// World is one member in this process, on the real store with a synchronous log in place of raft.
type World struct {
	TD       spiffeid.TrustDomain
	State    *storetest.State
	CA       *ca.CA
	Pods     TestPods
	Port     *rpc.Listener
	Server   *server.Server
	Services Services
	Config   server.Config // what the server was made from
	Socket   string
	KubeKey  crypto.Signer // of the kube cluster's tokens: ECDSA, or RSA as most real ones
	Log      *lockedBuffer
	Audit    *servertest.Audit
	Ahead    atomic.Int64 // of the server's clock
	Stale    atomic.Int64
	acks     atomic.Uint64 // see Syncer.Settle
	followed atomic.Uint64 // see CatchUp
	Added    chan identity.Member
	Kept     atomic.Int64
	Sweeps   atomic.Int64
	Promoted atomic.Bool // members that joined have a vote
	Stop     context.CancelFunc
	Finished chan error
	Raft     chan net.Conn
}

// lockedBuffer collects the log, so that tests can look for what must not be in it.
type lockedBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (l *lockedBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(p)
}

func (l *lockedBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

// StoreOf returns the store of a world that is being configured.
func StoreOf(c *server.Config) *storetest.State { return c.State.(WatchedState).State }

// WatchedState notes the revision up to which the server has acted on the state's changes.
type WatchedState struct {
	servertest.CountedSweeps
	upTo *atomic.Uint64
}

func (s WatchedState) Watch(ctx context.Context, f func([]identity.Change)) error {
	return s.State.Watch(ctx, func(changes []identity.Change) {
		f(changes)
		for _, c := range changes {
			s.upTo.Store(c.Revision)
		}
	})
}

// catchUp waits until the server has acted on all changes so far. It makes one of its own, because not every revision
// brings a change.
func (w *World) catchUp(t testing.TB) {
	t.Helper()
	e, err := w.State.CreateEntry(servertest.Context(t), time.Now(), identity.Entry{
		ID: "probe", Selectors: []identity.Selector{"k8s:ns:nowhere"}, SPIFFEID: "spiffe://example.org/nobody",
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := w.State.DeleteEntry(servertest.Context(t), e.ID); err != nil {
		t.Fatal(err)
	}
	servertest.Eventually(t, "the server has caught up", func() bool { return w.followed.Load() > e.Revision })
}

// allInContact says that every member has applied everything, so that an admin's role begins at once.
func (w *World) allInContact(context.Context) (all []peers.MemberHealth, _ error) {
	for _, m := range w.Config.Cluster.Members() {
		all = append(all, peers.MemberHealth{MemberStatus: m, Reachable: true, Applied: w.State.Revision()})
	}
	return all, nil
}

// New returns a member at the newest level.
func New(t testing.TB, edits ...func(*server.Config)) *World {
	return NewOn(t, rpc.ListenConfig{}, edits...)
}

// NewOn is like New, with settings for the listener.
func NewOn(t testing.TB, lc rpc.ListenConfig, edits ...func(*server.Config)) *World {
	t.Helper()
	w := &World{
		TD: spiffeid.RequireTrustDomainFromString("example.org"), Log: &lockedBuffer{}, Audit: &servertest.Audit{},
		Added: make(chan identity.Member, 8), Finished: make(chan error, 1), Raft: make(chan net.Conn, 8),
	}
	log := slog.New(slog.NewTextHandler(w.Log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	w.State = storetest.New(t, w.TD, store.Level)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	var err error
	w.CA, err = ca.New(ca.Config{
		TrustDomain: w.TD, MemberName: "m1", Log: log,
		Stamp: func(id spiffeid.ID) revocation.Stamp { return w.State.Stamp(id) },
		Mark: func(id spiffeid.ID) (uint64, error) {
			mark, err := w.State.Revocations().MarkFor(id, time.Now())
			return uint64(mark), err
		},
	})
	must(err)
	v, err := kube.New(kube.Config{Log: log, Now: time.Now})
	must(err)
	w.Pods = TestPods{Verifier: v, tell: make(chan func(kube.Events)), PodFacts: &testFacts{}}
	w.KubeKey, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(err)
	lc.TCP, err = net.Listen("tcp", "127.0.0.1:0")
	must(err)
	lc.TLS = mtls.Server(mtls.Config{
		TrustDomain: w.TD, Certificate: w.CA.MemberCertificate, Bundle: w.State.Bundle,
		Authorities: w.State.Authorities,
	})
	lc.Log = log
	lc.Admin = func(id spiffeid.ID) bool { return w.Server.IsAdmin(id) }
	lc.Session = func(c rpc.Caller) bool { return w.Server.HasSession(c) }
	w.Port, err = rpc.NewListener(lc)
	must(err)
	w.Socket = filepath.Join(PrivateDir(t), "admin.sock")
	admin, err := rpc.ListenAdmin(w.Socket)
	must(err)
	cfg := server.Config{
		Self: peers.Self{
			TrustDomain: w.TD, MemberID: "m1", Version: "test", Level: store.Level,
			Log: log, Compromised: new(distrust.List),
			Now: func() time.Time { return time.Now().Add(time.Duration(w.Ahead.Load())) },
		},
		Ports: server.Ports{
			Agents: w.Port.Agents(), Guests: w.Port.Guests(), Admins: w.Port.Admins(),
			Candidates: w.Port.Candidates(), Admin: admin,
			Limits: rpc.Limits{GuestRate: 1e6, GuestBurst: 1e6, TotalRate: 1e6, TotalBurst: 1e6},
		},
		CA: w.CA, Issuing: server.Issuing{Pods: w.Pods, Verifier: v},
		State: WatchedState{servertest.CountedSweeps{State: w.State, N: &w.Sweeps}, &w.followed},
		Cluster: peers.Cluster{
			Staleness: func() time.Duration { return time.Duration(w.Stale.Load()) },
			Members: func() []peers.MemberStatus {
				out := []peers.MemberStatus{{ID: "m1", Address: w.Port.Addr().String(), Voter: true, Leader: true}}
				for _, m := range w.State.Members() {
					if m.ID != "m1" {
						out = append(out, peers.MemberStatus{ID: m.ID, Address: m.Address, Voter: w.Promoted.Load()})
					}
				}
				return out
			},
			AddMember: func(_ context.Context, id, address string) error {
				w.Added <- identity.Member{ID: id, Address: address}
				return nil
			},
			RemoveMember:   func(context.Context, string) error { return nil },
			TransferLeader: func(context.Context, string) error { return nil },
			ReadBarrier:    func(context.Context) error { return nil },
			Health:         w.allInContact,
			Diverged:       func() error { return nil },
		},
		Sealing: membership.Sealing{
			Seal: servertest.FakeSeal, Open: servertest.FakeUnseal,
			Keyring: func() ([]byte, error) { return []byte("the keyring"), nil },
		},
		Authority: server.Authorities{KeySettings: authority.KeySettings{Open: servertest.FakeOpen}},
		Disk: server.Disk{
			Keep:       func() error { w.Kept.Add(1); return nil },
			BackupKey:  func() string { return "" },
			IsSealKey:  func(context.Context, []byte) bool { return false },
			KeepIssued: func(map[string]time.Time) error { return nil },

			WithoutEpochs: true,
		},
		Audit: w.Audit,
	}
	// tests move the clock as if the time passed
	cfg.Clock.Uptime = func() time.Duration { return cfg.Now().Sub(time.Unix(0, 0)) }
	for _, e := range edits {
		e(&cfg)
	}
	w.Config = cfg
	w.Server, err = server.New(cfg)
	must(err)
	w.Services = servicesOf(t, w.Server)
	return w
}

// PrivateDir is a t.TempDir whatever the umask.
func PrivateDir(t testing.TB) string {
	t.Helper()
	dir := t.TempDir()
	if err := os.Chmod(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	return dir
}

// Start runs the world until the test ends, and waits until it issues.
func (w *World) Start(t testing.TB) *World {
	t.Helper()
	var ctx context.Context
	ctx, w.Stop = context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { w.Port.Run(ctx) })
	wg.Go(func() { w.Finished <- w.Server.Run(ctx) })
	wg.Go(func() { w.Server.RunLeader(ctx) })
	wg.Go(func() {
		for {
			c, err := w.Port.Raft().Accept()
			if err != nil {
				return
			}
			w.Raft <- c
		}
	})
	t.Cleanup(func() {
		w.Stop()
		wg.Wait()
	})
	servertest.Eventually(t, "the member issues", func() bool {
		return w.Server.Ready() == nil && len(w.State.Members()) > 0
	})
	if _, counted := w.Config.State.(WatchedState); counted { // or it could see a clock that the test has moved
		servertest.Eventually(t, "the first sweep has its time", func() bool {
			return w.Sweeps.Load() > 0 || !w.votesAlone() // stand-ins for members do not tell the time
		})
	}
	return w
}

// votesAlone reports whether this member is the only voter.
func (w *World) votesAlone() bool {
	var voters []string
	for _, m := range w.Config.Cluster.Members() {
		if m.Voter {
			voters = append(voters, m.ID)
		}
	}
	return len(voters) == 1 && voters[0] == w.Config.MemberID
}

// RegisterCluster registers the kube cluster whose tokens PodToken makes.
func (w *World) RegisterCluster(t testing.TB, edits ...func(*identity.KubeCluster)) {
	t.Helper()
	jwks, err := json.Marshal(jose.JSONWebKeySet{
		Keys: []jose.JSONWebKey{{Key: w.KubeKey.Public(), KeyID: "k1", Algorithm: string(w.kubeAlg()), Use: "sig"}},
	})
	if err != nil {
		t.Fatal(err)
	}
	k := identity.KubeCluster{
		Name: Cluster, Issuer: Issuer, Audience: "countersign", JWKS: jwks, DefaultID: identity.DefaultKubeID,
		AgentAccounts: []string{"countersign/agent"},
	}
	for _, e := range edits {
		e(&k)
	}
	if _, err := w.State.PutKubeCluster(context.Background(), k, true); err != nil {
		t.Fatal(err)
	}
	servertest.Eventually(t, "the verifier knows the cluster", func() bool {
		_, err := w.Pods.Verify(context.Background(), []byte(w.PodToken(t, Pod{})), kube.Shown{})
		return err == nil
	})
}

func (w *World) kubeAlg() jose.SignatureAlgorithm {
	if _, ok := w.KubeKey.(*rsa.PrivateKey); ok {
		return jose.RS256
	}
	return jose.ES256
}

// Pod is what a token says; empty fields are those of prod/web-0 on node-1.
type Pod struct {
	Namespace, Account, Name, UID, Node, Audience string
	Lifetime                                      time.Duration
}

func (w *World) PodToken(t testing.TB, p Pod) string {
	t.Helper()
	def := func(s *string, v string) {
		if *s == "" {
			*s = v
		}
	}
	def(&p.Namespace, "prod")
	def(&p.Account, "web")
	def(&p.Name, "web-0")
	def(&p.UID, "uid-"+p.Namespace+"-"+p.Name)
	def(&p.Node, "node-1")
	def(&p.Audience, "countersign")
	if p.Lifetime == 0 {
		p.Lifetime = time.Hour
	}
	now := time.Now()
	claims, err := json.Marshal(map[string]any{
		"iss": Issuer, "aud": []string{p.Audience}, "sub": "system:serviceaccount:" + p.Namespace + ":" + p.Account,
		"iat": now.Add(-2 * time.Hour).Unix(), "nbf": now.Add(-2 * time.Hour).Unix(), "exp": now.Add(p.Lifetime).Unix(),
		"kubernetes.io": map[string]any{
			"namespace": p.Namespace, "serviceaccount": map[string]any{"name": p.Account, "uid": "sa-" + p.Account},
			"pod":  map[string]any{"name": p.Name, "uid": p.UID},
			"node": map[string]any{"name": p.Node, "uid": "n-" + p.Node},
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	s, err := jose.NewSigner(jose.SigningKey{Algorithm: w.kubeAlg(), Key: w.KubeKey},
		(&jose.SignerOptions{}).WithHeader("kid", "k1"))
	if err != nil {
		t.Fatal(err)
	}
	o, err := s.Sign(claims)
	if err != nil {
		t.Fatal(err)
	}
	out, err := o.CompactSerialize()
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// Certificate makes a TLS certificate for an ID, as the CA would sign it. Members make their own.
func (w *World) Certificate(t testing.TB, path string) *tls.Certificate {
	t.Helper()
	if strings.HasPrefix(path, "/countersign/member/") {
		c, err := w.CA.MemberCertificate()
		if err != nil {
			t.Fatal(err)
		}
		return c
	}
	key, _ := servertest.NewKey(t)
	id := spiffeid.RequireFromPath(w.TD, path)
	p, err := w.CA.PrepareX509(identity.Issuance{ID: id, PublicKey: key.Public(), Digests: w.Digests(id)})
	if err != nil {
		t.Fatal(err)
	}
	svid, err := p.Issue()
	if err != nil {
		t.Fatal(err)
	}
	return &tls.Certificate{Certificate: svid.Chain, PrivateKey: key}
}

// Agent puts an agent on record and returns its certificate. Without a node it serves no pods.
func (w *World) Agent(t testing.TB, name, kubeNode string) (identity.Agent, *tls.Certificate) {
	t.Helper()
	token := identity.JoinToken{ID: name, Purpose: identity.JoinAgent}
	if kubeNode != "" {
		token.KubeCluster, token.KubeNode = Cluster, kubeNode
	}
	a, err := node.JoinAgent(w.TD, token, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	if _, err := w.State.PutAgent(context.Background(), a); err != nil {
		t.Fatal(err)
	}
	id := spiffeid.RequireFromString(a.ID)
	return a, w.Certificate(t, id.Path())
}

// Digests returns those that a member gives to an agent's SVID, or to one that the role security mints.
func (w *World) Digests(id spiffeid.ID) []byte {
	if a, ok := w.State.Agent(id.String()); ok {
		return authn.AgentDigests(a)
	}
	return w.Server.Credentials().MintedDigests(id.String())
}

// Dial connects to the TLS port with the certificate, or without.
func (w *World) Dial(t testing.TB, cert *tls.Certificate) *grpc.ClientConn {
	t.Helper()
	root, err := x509.ParseCertificate(w.State.Bundle().X509[0])
	if err != nil {
		t.Fatal(err)
	}
	conf, err := mtls.Pinned(node.Pin(root.RawSubjectPublicKeyInfo), w.TD)
	if err != nil {
		t.Fatal(err)
	}
	if cert != nil {
		conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return cert, nil }
	}
	return DialWith(t, w.Port.Addr().String(), credentials.NewTLS(conf))
}

// DialWith connects to a TCP address or a Unix socket until the test ends.
func DialWith(t testing.TB, target string, creds credentials.TransportCredentials) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+target, grpc.WithTransportCredentials(creds),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			network := "tcp"
			if strings.HasPrefix(addr, "/") {
				network = "unix"
			}
			var d net.Dialer
			return d.DialContext(ctx, network, addr)
		}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

func (w *World) Admin(t testing.TB) adminv1.AdminClient {
	t.Helper()
	return adminv1.NewAdminClient(DialWith(t, w.Socket, insecure.NewCredentials()))
}

// WantNoSecrets fails if the log or the error contains one.
func (w *World) WantNoSecrets(t testing.TB, err error, secrets ...string) {
	t.Helper()
	all := w.Log.String() + w.Audit.Text()
	if err != nil {
		all += err.Error()
	}
	for _, s := range secrets {
		if s != "" && strings.Contains(all, s) {
			t.Fatalf("a secret is in the log or in an error")
		}
	}
}

// WantError is WantCode for one result of a batch.
func WantError(t testing.TB, r *workloadv1.X509Result, code codes.Code, words ...string) {
	t.Helper()
	if r.Error == nil || len(r.Svids) != 0 {
		t.Fatalf("result %v: want an error and nothing else", r)
	}
	servertest.WantCode(t, status.Error(codes.Code(r.Error.Code), r.Error.Message), code, words...)
}

func (w *World) IssueOne(t testing.TB, conn *grpc.ClientConn, ev *workloadv1.Evidence) *workloadv1.X509Result {
	t.Helper()
	_, pub := servertest.NewKey(t)
	resp, err := workloadv1.NewWorkloadClient(conn).IssueX509(servertest.Context(t),
		&workloadv1.IssueX509Request{Requests: []*workloadv1.X509Request{{Evidence: ev, PublicKey: pub}}})
	if err != nil {
		t.Fatal(err)
	}
	return resp.Results[0]
}

// Attest sends one Begin and returns the answer.
func Attest(t testing.TB, conn *grpc.ClientConn, begin *nodev1.AttestRequest_Begin) (*nodev1.AgentSVID, error) {
	t.Helper()
	s, err := nodev1.NewNodeClient(conn).Attest(servertest.Context(t))
	if err != nil {
		return nil, err
	}
	// A stream that has been refused already: Recv says why.
	if err := s.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Begin_{Begin: begin}}); err != nil &&
		!errors.Is(err, io.EOF) {
		return nil, err
	}
	resp, err := s.Recv()
	if err != nil {
		return nil, err
	}
	return resp.GetSvid(), nil
}
