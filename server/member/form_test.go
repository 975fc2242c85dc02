package member

import (
	"bytes"
	"context"
	"crypto"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/member/control"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/store/seal"
)

// fakeFormHome is the namespace of a StatefulSet.
type fakeFormHome struct {
	mu        sync.Mutex
	published *kube.PublishedBundle
	elsewhere string // an object outside the namespace that has the bundle
	err, own  error
	asked     chan struct{} // one per question
}

func (f *fakeFormHome) CheckOwn(string) error { return f.own }

func (f *fakeFormHome) ConfigMapName() string { return "ns/countersign-bundle" }

func (f *fakeFormHome) FindPublished(context.Context, string) (string, error) {
	return f.elsewhere, nil
}

func (f *fakeFormHome) Bundle(context.Context) (*kube.PublishedBundle, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	select {
	case f.asked <- struct{}{}:
	default:
	}
	if f.err == nil && f.published == nil {
		return nil, fmt.Errorf("ConfigMap: %w", identity.ErrNotFound)
	}
	return f.published, f.err
}

// fakeMember is a member that answers Join.
type fakeMember struct {
	memberv1.UnimplementedMemberServer
	address string
	bundle  *identity.Bundle
	answer  error
	mu      sync.Mutex
	asked   []*memberv1.JoinRequest
}

func (m *fakeMember) Join(_ context.Context, req *memberv1.JoinRequest) (*memberv1.JoinResponse, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.asked = append(m.asked, req)
	if m.answer != nil {
		return nil, m.answer
	}
	keyring, err := seal.NewKeyring()
	if err != nil {
		return nil, err
	}
	authorities, err := json.Marshal([]identity.Authority{})
	return &memberv1.JoinResponse{
		TrustDomain: m.bundle.TrustDomain.Name(), Keyring: keyring.Plain(), Authorities: authorities,
	}, err
}

func newFakeMember(t *testing.T, trustDomain string) *fakeMember {
	t.Helper()
	td := spiffeid.RequireTrustDomainFromString(trustDomain)
	a, der, err := ca.NewX509Authority(td, identity.P256, time.Hour, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	a.State = identity.AuthorityActive
	c, err := ca.New(ca.Config{TrustDomain: td, MemberName: "countersign-1", Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	if err := c.SetAuthorities([]identity.Authority{a}, func(identity.Authority) (crypto.Signer, error) {
		key, err := x509.ParsePKCS8PrivateKey(der)
		return key.(crypto.Signer), err
	}); err != nil {
		t.Fatal(err)
	}
	m := &fakeMember{bundle: &identity.Bundle{TrustDomain: td, Sequence: 1, X509: [][]byte{a.Cert}}}
	conf := mtls.Server(mtls.Config{
		TrustDomain: td, Certificate: c.MemberCertificate, Bundle: func() *identity.Bundle { return m.bundle },
	})
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	m.address = l.Addr().String()
	g := grpc.NewServer(grpc.Creds(credentials.NewTLS(conf)))
	memberv1.RegisterMemberServer(g, m)
	done := make(chan struct{})
	go func() { defer close(done); _ = g.Serve(l) }()
	t.Cleanup(func() { g.Stop(); <-done })
	return m
}

// former returns the named member's former and its log.
func newTestFormer(t *testing.T, name string, home *fakeFormHome,
	peers ...string) (*datadir.Dir, *former, *bytes.Buffer) {
	t.Helper()
	c, err := config.ParseServer("x", fmt.Appendf(nil,
		"version: 1\ntrust_domain: example.org\nname: %s\ndata_dir: %s\nadvertise: 'own:1'\ncluster: {peers: [%s]}\n"+
			"kubernetes: {cluster: main, namespace: ns, stateful_set: countersign}\n",
		name, t.TempDir()+"/data", strings.Join(append(peers, "'own:1'"), ", ")))
	if err != nil {
		t.Fatal(err)
	}
	var log bytes.Buffer
	f, err := newFormer(c, home, "dev", slog.New(slog.NewTextHandler(&log, nil)))
	if err != nil {
		t.Fatal(err)
	}
	f.token = func() ([]byte, error) { return []byte("TOKENTOKENTOKEN\n"), nil }
	f.retry = time.Millisecond
	if err := os.Mkdir(c.DataDir, 0o700); err != nil {
		t.Fatal(err)
	}
	d := dirOf(t, c)
	d.MemberKey = &datadir.MemberKey{Public: []byte("a public key")}
	return d, f, &log
}

// formContext ends a member that would look for its cluster for ever.
func formContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	t.Cleanup(cancel)
	return ctx
}

func publishedBy(t *testing.T, m *fakeMember) *kube.PublishedBundle {
	t.Helper()
	data, err := control.BundleData(m.bundle)
	if err != nil {
		t.Fatal(err)
	}
	return &kube.PublishedBundle{TrustDomain: m.bundle.TrustDomain.Name(), Data: data}
}

func TestFormBegins(t *testing.T) {
	d, f, _ := newTestFormer(t, "countersign-0", &fakeFormHome{}, "127.0.0.1:1")
	origin, err := f.form(formContext(t), d)
	if err != nil || origin.Keyring == nil || !origin.Bootstrap || !origin.Unclaimed {
		t.Fatalf("%+v, %v", origin, err)
	}
}

func TestFormJoins(t *testing.T) {
	m, stranger := newFakeMember(t, "example.org"), newFakeMember(t, "example.org")
	for _, name := range []string{"countersign-0", "countersign-2"} { // pod 0 as well: it has lost its volume
		d, f, _ := newTestFormer(t, name, &fakeFormHome{published: publishedBy(t, m)}, stranger.address,
			"127.0.0.1:1", m.address)
		origin, err := f.form(formContext(t), d)
		if err != nil || origin.Keyring == nil || origin.Bootstrap || origin.Unclaimed {
			t.Fatalf("%s: %+v, %v", name, origin, err)
		}
		req := m.asked[len(m.asked)-1]
		if req.PodToken != "TOKENTOKENTOKEN" || req.Secret != "" || req.Id != name || req.Address != "own:1" {
			t.Errorf("%s asked %v", name, req)
		}
	}
	if len(stranger.asked) != 0 {
		t.Error("a member that the published roots do not vouch for was shown a token")
	}
}

// TestFormWaits checks the messages of a member without data that can neither start nor join a cluster.
func TestFormWaits(t *testing.T) {
	m, denies, elsewhere := newFakeMember(t, "example.org"), newFakeMember(t, "example.org"),
		newFakeMember(t, "other.org")
	denies.answer = status.Error(codes.PermissionDenied, "wrong account")
	ours := publishedBy(t, m)
	for name, row := range map[string]struct {
		member string
		home   *fakeFormHome
		peers  []string
		says   []string
	}{
		"another pod, before pod 0 has begun": {
			"countersign-1", &fakeFormHome{}, nil, []string{"Waiting for pod countersign-0"},
		},
		"pod 0, where a member answers": {
			"countersign-0", &fakeFormHome{}, []string{"127.0.0.1:1", m.address},
			[]string{"second cluster", "countersign-1"},
		},
		"pod 0, API server down": {
			"countersign-0", &fakeFormHome{err: fmt.Errorf("%w: sleeps", identity.ErrUnavailable)}, nil,
			[]string{"sleeps"},
		},
		"a ConfigMap left over": {
			"countersign-0", &fakeFormHome{published: ours}, []string{"127.0.0.1:1"},
			[]string{"left over", "kubectl -n ns delete configmap countersign-bundle", "backup-kubernetes.md"},
		},
		"a ConfigMap of another cluster": {
			"countersign-1", &fakeFormHome{published: ours}, []string{denies.address},
			[]string{"left over", "predate its last root rotation"},
		},
		"another trust domain's": {
			"countersign-1", &fakeFormHome{published: publishedBy(t, elsewhere)}, []string{elsewhere.address},
			[]string{`trust domain "other.org"`, "delete the ConfigMap"},
		},
		"an empty ConfigMap": {
			"countersign-1", &fakeFormHome{published: &kube.PublishedBundle{}}, nil, []string{"bundle.pem"},
		},
		"damaged roots": {
			"countersign-1",
			&fakeFormHome{
				published: &kube.PublishedBundle{
					Data: map[string]string{kube.BundlePEM: ours.Data[kube.BundlePEM][:200]},
				},
			}, []string{m.address}, []string{"PEM block is missing or damaged"},
		},
		"refused": {
			"countersign-1", &fakeFormHome{published: publishedBy(t, denies)}, []string{denies.address},
			[]string{"wrong account"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			row.home.asked = make(chan struct{}, 2)
			d, f, log := newTestFormer(t, row.member, row.home, row.peers...)
			ctx, cancel := context.WithCancel(context.Background())
			defer cancel()
			done := make(chan error, 1)
			go func() { _, err := f.form(ctx, d); done <- err }()
			<-row.home.asked
			<-row.home.asked // a second request means that the first answer was logged
			cancel()
			if err := <-done; err == nil {
				t.Fatal("it has a cluster")
			}
			for _, want := range row.says {
				if why := f.why.Load(); why == nil || !strings.Contains(*why, want) ||
					!strings.Contains(log.String(), strings.ReplaceAll(want, `"`, `\"`)) {
					t.Errorf("it does not say %q: %s", want, log)
				}
			}
			if strings.Contains(log.String(), "TOKENTOKEN") {
				t.Error("the token is in the log")
			}
		})
	}
	if len(m.asked) != 0 {
		t.Error("a token was shown to a member that should not have been asked")
	}
}

// A pod with another pod's token fails without retrying.
func TestFormWarnsOnceWaitingIsUnusual(t *testing.T) {
	for _, c := range []struct {
		err    error
		waited time.Duration
		want   slog.Level
	}{
		{identity.ErrUnavailable, time.Second, slog.LevelInfo},
		{identity.ErrUnavailable, formGrace, slog.LevelWarn},
		{identity.ErrDenied, time.Second, slog.LevelWarn},
	} {
		if got := formLevel(c.err, c.waited); got != c.want {
			t.Errorf("%v after %v: %v, want %v", c.err, c.waited, got, c.want)
		}
	}
}

func TestFormChecksItself(t *testing.T) {
	d, f, _ := newTestFormer(t, "countersign-0", &fakeFormHome{
		own: fmt.Errorf("%w: it is another pod", identity.ErrPrecondition),
	})
	if _, err := f.form(formContext(t), d); !errors.Is(err, identity.ErrPrecondition) {
		t.Error(err)
	}
}

// A member that crashes between starting a cluster and claiming it is still unclaimed after the restart.
func TestUnclaimedOutlivesACrash(t *testing.T) {
	_, f, _ := newTestFormer(t, "countersign-0", &fakeFormHome{})
	open := func() *datadir.Dir {
		d, err := openDataDir(context.Background(), f.c, f)
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	d := open()
	if !d.Unclaimed() {
		t.Fatal("it believes itself the one")
	}
	d.Close()
	if d = open(); !d.Unclaimed() || !d.Bootstrapped() {
		t.Fatal("after a crash it believes itself the one")
	}
	if err := d.Claim(); err != nil || d.Unclaimed() {
		t.Fatal(err)
	}
	d.Close()
	if d = open(); d.Unclaimed() || !d.Bootstrapped() {
		t.Fatal("it forgot that it is the one")
	}
	d.Close()
}

// TestPeersOfAStatefulSet: without cluster.peers they are its other pods, by the names that do not change.
func TestPeersOfAStatefulSet(t *testing.T) {
	_, f, _ := newTestFormer(t, "countersign-1", &fakeFormHome{})
	f.c.Cluster.Peers = nil
	all := f.addresses()
	if len(all) != maxPeers-1 || all[0] != "countersign-0.countersign-members.ns.svc:8443" ||
		all[1] != "countersign-2.countersign-members.ns.svc:8443" {
		t.Fatalf("%v", all)
	}
	// Names that do not resolve are left out of the report.
	f.dial = func(_ context.Context, address string) (net.Conn, error) {
		if strings.HasPrefix(address, "countersign-0.") {
			return nil, errors.New("refused")
		}
		return nil, &net.OpError{Err: &net.DNSError{IsNotFound: true}}
	}
	if got := f.probePeers(context.Background()); len(got) != 1 ||
		!strings.Contains(got[0].err.Error(), "countersign-0") {
		t.Fatalf("%v", got)
	}
}

// Pod 0 restores a backup only where it would otherwise start a new cluster, even after it was killed during a restore.
func TestFormRestores(t *testing.T) {
	lost := testConfig(t)
	m, w, stop := startMember(t, lost)
	if _, err := w.CreateEntry(t.Context(), time.Now(), entry(1)); err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(m.testDir(), "backups")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	home := &fakeFormHome{asked: make(chan struct{}, 2)}
	d, f, log := newTestFormer(t, "countersign-0", home)
	f.c.Backup.Dir, f.c.Backup.Key, f.c.Backup.Restore = dir, lost.Backup.Key, config.RestoreNewest
	if _, err := f.formOnce(t.Context(), d); err == nil ||
		!strings.Contains(err.Error(), "no member of the old cluster is still running") {
		t.Errorf("it does not wait for others that start: %v", err)
	}
	<-home.asked
	f.quiet = 0

	// Without a backup it waits, and begins nothing.
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { _, err := openDataDir(ctx, f.c, f); done <- err }()
	<-home.asked
	<-home.asked // the first answer has been said
	cancel()
	if err := <-done; err == nil || exists(d.File("member.json")) ||
		!strings.Contains(log.String(), "no intact backup") {
		t.Fatalf("%v; it says %s", err, log)
	}

	m.saveTo(t, filepath.Join(dir, "countersign-1.backup"))
	roots := m.store.Bundle().X509
	stop()
	for _, name := range []string{restoringFile, "keyring"} { // of a restore that broke off
		if err := os.WriteFile(d.File(name), []byte("x"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Mkdir(d.File("raft"), 0o700); err != nil {
		t.Fatal(err)
	}
	opened, err := openDataDir(formContext(t), f.c, f)
	if err != nil {
		t.Fatal(err)
	}
	raw, err := os.ReadFile(opened.File("member.json"))
	if opened.Unclaimed() || opened.Bootstrapped() || !bytes.Contains(raw, []byte(`"name":"countersign-0"`)) {
		t.Errorf("it is %s, %v", raw, err)
	}
	opened.Close()
	own := *lost
	own.Name, own.DataDir, own.Seal, own.Advertise = f.c.Name, f.c.DataDir, f.c.Seal, f.c.Advertise
	own.Audit.File = f.c.Audit.File
	again, _, _ := startMember(t, &own)
	if _, ok := again.store.Entry(entry(1).ID); !ok || !bytes.Equal(again.store.Bundle().X509[0], roots[0]) {
		t.Error("it is another cluster")
	}

	// Where one is published, pod 0 joins that, whatever the value says.
	member := newFakeMember(t, "example.org")
	d, f, _ = newTestFormer(t, "countersign-0", &fakeFormHome{published: publishedBy(t, member)}, member.address)
	f.c.Backup.Dir, f.c.Backup.Key, f.c.Backup.Restore = dir, lost.Backup.Key, config.RestoreNewest
	// of a try before that
	if err := errors.Join(os.WriteFile(d.File(restoringFile), nil, 0o600),
		os.Mkdir(d.File("raft"), 0o700)); err != nil {
		t.Fatal(err)
	}
	if _, err := f.form(formContext(t), d); err != nil || len(member.asked) != 1 {
		t.Errorf("it asked %d times to join: %v", len(member.asked), err)
	}
	if exists(d.File("raft")) || exists(d.File(restoringFile)) {
		t.Error("it would join with the log of the cluster that it did not restore")
	}
}

// An invalid selector prevents a new cluster. An existing cluster keeps running, and its leader reports the fault.
func TestInvalidNamespaces(t *testing.T) {
	c := testConfig(t)
	good := c.Kubernetes
	c.Kubernetes.Bundle.Namespaces = "bundle=(yes"
	if err := openClose(t, c); !errors.Is(err, identity.ErrInvalid) ||
		!strings.Contains(err.Error(), "kubernetes.bundle.namespaces") {
		t.Errorf("a new cluster: %v", err)
	}
	c.Kubernetes = good
	if err := openClose(t, c); err != nil {
		t.Fatal(err)
	}
	c.Kubernetes.Bundle.Namespaces = "bundle=(yes"
	if err := openClose(t, c); err != nil {
		t.Errorf("one that is there: %v", err)
	}
}
