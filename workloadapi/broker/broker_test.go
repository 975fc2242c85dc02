package broker

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"io"
	"log/slog"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	brokerpb "github.com/spiffe/go-spiffe/v2/exp/proto/spiffe/broker"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi"
)

// rig is an endpoint on a node with one pod, whose UID is 1.
type rig struct {
	workloadapi.Source
	t       *testing.T
	server  *Server
	root    *tls.Certificate
	bundle  atomic.Pointer[identity.Bundle]
	revoked distrust.List
	pod     context.Context         // ends with the pod
	end     context.CancelCauseFunc // closes the pod's volume
	connect func(context.Context, string) (net.Conn, error)
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// sign makes an authority if there is no path, and a root if there is no parent either.
func sign(parent *tls.Certificate, path string, life time.Duration) *tls.Certificate {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	c := &x509.Certificate{
		URIs: []*url.URL{{Scheme: "spiffe", Host: "example.org", Path: path}}, NotAfter: time.Now().Add(life),
		KeyUsage: x509.KeyUsageDigitalSignature, BasicConstraintsValid: true,
	}
	if path == "" {
		c.IsCA, c.KeyUsage, c.Subject.CommonName = true, x509.KeyUsageCertSign, rand.Text()
	}
	if parent == nil {
		parent = &tls.Certificate{Leaf: c, PrivateKey: key}
	}
	der := must(x509.CreateCertificate(rand.Reader, c, parent.Leaf, key.Public(), parent.PrivateKey))
	return &tls.Certificate{
		Certificate: append([][]byte{der}, parent.Certificate...), PrivateKey: key,
		Leaf: must(x509.ParseCertificate(der)),
	}
}

func (r *rig) trust(root *tls.Certificate) {
	r.bundle.Store(&identity.Bundle{
		TrustDomain: spiffeid.RequireTrustDomainFromString("example.org"), X509: root.Certificate,
	})
}

func newRig(t *testing.T) *rig { return newRigOn(t, nil) }

// newRigOn serves on memory instead of the socket, unless that is nil.
func newRigOn(t *testing.T, memory *bufconn.Listener) *rig {
	r := &rig{t: t, root: sign(nil, "", time.Hour)}
	r.trust(r.root)
	r.pod, r.end = context.WithCancelCause(t.Context())
	attest := func(context.Context) (*attestor.Workload, error) { return &attestor.Workload{}, context.Cause(r.pod) }
	dir := must(os.MkdirTemp("", "broker")) // short: sockets live in it
	api := must(workloadapi.New(workloadapi.Config{Path: filepath.Join(dir, "a"), Source: r, Pod: attest}))
	own := sign(r.root, "/agent", time.Hour)
	r.server = must(New(Config{
		Path: filepath.Join(dir, "b"), Allow: []string{"spiffe://example.org/broker"}, API: api,
		Own: func() (*tls.Certificate, *identity.Bundle) { return own, r.bundle.Load() },
		Log: slog.New(slog.DiscardHandler), CheckChains: r.revoked.CheckChains,
		FindPod: func(_, _, uid string) (attestor.Func, error) {
			if uid != "1" {
				return nil, identity.ErrNotFound
			}
			return attest, nil
		},
	}))
	r.connect = func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", r.server.cfg.Path)
	}
	if memory != nil {
		r.server.listener.Close()
		r.server.listener = &listener{Listener: memory}
		r.connect = func(ctx context.Context, _ string) (net.Conn, error) { return memory.DialContext(ctx) }
	}
	done := make(chan error)
	go func() { done <- r.server.Run(t.Context()) }()
	t.Cleanup(func() { <-done; api.Close(); os.RemoveAll(dir) })
	return r
}

func (r *rig) Updates(ctx context.Context, _ attestor.Func, send func(*identity.Update) error) error {
	b := r.bundle.Load()
	if err := send(&identity.Update{
		SVIDs:   []identity.X509SVID{{ID: spiffeid.RequireFromPath(b.TrustDomain, "/web")}},
		Bundles: map[spiffeid.TrustDomain]*identity.Bundle{b.TrustDomain: b},
	}); err != nil {
		return err
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-r.pod.Done():
		return context.Cause(r.pod)
	}
}

// dial connects as the broker, with an SVID of this lifetime.
func (r *rig) dial(life time.Duration) brokerpb.APIClient {
	conn := must(grpc.NewClient("unix://"+r.server.cfg.Path, grpc.WithTransportCredentials(credentials.NewTLS(
		&tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{*sign(r.root, "/broker", life)}})),
		grpc.WithContextDialer(r.connect)))
	r.t.Cleanup(func() { conn.Close() })
	return brokerpb.NewAPIClient(conn)
}

func object(plural string, key *brokerpb.KubernetesObjectKey, uid string) *brokerpb.WorkloadReference {
	return &brokerpb.WorkloadReference{Reference: must(anypb.New(&brokerpb.KubernetesObjectReference{
		Type: &brokerpb.KubernetesObjectType{Plural: plural, Group: "core"}, Key: key, Uid: uid,
	}))}
}

// subscribe checks a stream's first result, and returns a function that checks the next.
func (r *rig) subscribe(c brokerpb.APIClient, ref *brokerpb.WorkloadReference, first codes.Code) func(codes.Code) {
	r.t.Helper()
	stream, err := c.SubscribeToX509Bundles(metadata.AppendToOutgoingContext(r.t.Context(), "broker.spiffe.io", "true"),
		&brokerpb.SubscribeToX509BundlesRequest{Reference: ref})
	next := func(want codes.Code) {
		r.t.Helper()
		if err == nil {
			_, err = stream.Recv()
		}
		if status.Code(err) != want {
			r.t.Fatalf("got %v, want %v", err, want)
		}
	}
	next(first)
	return next
}

func TestPodReferences(t *testing.T) {
	r := newRig(t)
	c := r.dial(time.Hour)
	r.subscribe(c, object("nodes", nil, "1"), codes.InvalidArgument)
	r.subscribe(c, object("pods", nil, ""), codes.InvalidArgument)
	r.subscribe(c, object("pods", &brokerpb.KubernetesObjectKey{Name: "web"}, "1"), codes.InvalidArgument)
	r.subscribe(c, object("pods", nil, "2"), codes.NotFound)
	next := r.subscribe(c, object("pods", nil, "1"), codes.OK)
	r.end(identity.ErrDenied)
	next(codes.NotFound)
}

func TestPodOfAStoppingAgentHasNotLeft(t *testing.T) {
	r := newRig(t)
	next := r.subscribe(r.dial(time.Hour), object("pods", nil, "1"), codes.OK)
	r.end(identity.ErrUnavailable)
	next(codes.Unavailable)
}

func TestConnectionEndsWithItsSVID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, pod := newRigOn(t, bufconn.Listen(1<<16)), object("pods", nil, "1")
		r.subscribe(r.dial(3*time.Second), pod, codes.OK)(codes.Unavailable)
		c := r.dial(time.Hour)
		next := r.subscribe(c, pod, codes.OK)
		r.trust(sign(nil, "", time.Hour))
		r.subscribe(c, pod, codes.Unavailable)
		next(codes.Unavailable)
	})
}

// Below an upstream, a revocation leaves the bundle as it is.
func TestBrokerUnderARevokedAuthority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, pod := newRigOn(t, bufconn.Listen(1<<16)), object("pods", nil, "1")
		stolen, successor := sign(r.root, "", time.Hour), sign(r.root, "", time.Hour)
		r.root = stolen
		c := r.dial(time.Hour)
		next := r.subscribe(c, pod, codes.OK)
		r.revoked.Add(distrust.Hash(stolen.Leaf.RawSubjectPublicKeyInfo))
		r.subscribe(c, pod, codes.Unavailable)
		next(codes.Unavailable)
		r.subscribe(r.dial(time.Hour), pod, codes.Unavailable)
		r.root = successor
		r.subscribe(r.dial(time.Hour), pod, codes.OK)
	})
}

// During a migration the agent's bundle carries SPIRE's roots, which admit no broker.
func TestBrokerFromSPIRE(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, pod := newRigOn(t, bufconn.Listen(1<<16)), object("pods", nil, "1")
		spire, b := sign(nil, "", time.Hour), *r.bundle.Load()
		b.FromSPIRE = &identity.SPIREKeys{X509: spire.Certificate}
		r.bundle.Store(&b)
		r.subscribe(r.dial(time.Hour), pod, codes.OK)
		r.root = spire
		r.subscribe(r.dial(time.Hour), pod, codes.Unavailable)
	})
}

func TestLimits(t *testing.T) {
	r, pod := newRig(t), object("pods", nil, "1")
	c := r.dial(time.Hour)
	r.server.calls.Add(maxCalls - 1)
	r.subscribe(c, pod, codes.OK)
	r.subscribe(c, pod, codes.Unavailable)
	var last net.Conn
	for range maxConnections {
		last = must(net.Dial("unix", r.server.cfg.Path))
		defer last.Close()
	}
	last.SetDeadline(time.Now().Add(handshakeTimeout / 2))
	if _, err := last.Read(make([]byte, 1)); err != io.EOF {
		t.Errorf("one connection too many: %v", err)
	}
}

func TestPIDsOfAnotherNamespace(t *testing.T) {
	if _, err := new(Server).resolve(&conn{}, reference{pid: os.Getpid()}); err == nil {
		t.Error("the PID was resolved")
	}
}

func FuzzReference(f *testing.F) {
	f.Add(must(proto.Marshal(object("pods", &brokerpb.KubernetesObjectKey{Namespace: "a", Name: "b"}, "1"))))
	f.Add(must(proto.Marshal(&brokerpb.WorkloadReference{
		Reference: must(anypb.New(&brokerpb.WorkloadPIDReference{Pid: 1})),
	})))
	f.Fuzz(func(t *testing.T, data []byte) {
		var in brokerpb.WorkloadReference
		_ = proto.Unmarshal(data, &in)
		if r, err := parseReference(&in); err == nil && (r.pid > 0) == (r.name != "" || r.uid != "") {
			t.Errorf("%+v names neither a process nor a pod, or both", r)
		}
	})
}

func TestBrokerWhoseSVIDCountsNoMore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, pod := newRigOn(t, bufconn.Listen(1<<16)), object("pods", nil, "1")
		verdicts := make(chan error, 1)
		r.server.cfg.Watch = func(ctx context.Context, _ []*x509.Certificate, tell func(error)) {
			for {
				select {
				case v := <-verdicts:
					tell(v)
				case <-ctx.Done():
					return
				}
			}
		}
		c := r.dial(time.Hour)
		verdicts <- identity.ErrUnavailable
		r.subscribe(c, pod, codes.Unavailable)
		verdicts <- nil
		synctest.Wait()
		next := r.subscribe(c, pod, codes.OK)
		verdicts <- identity.ErrDenied
		next(codes.Unavailable)
		synctest.Wait()
		verdicts <- identity.ErrDenied
		r.subscribe(r.dial(time.Hour), pod, codes.PermissionDenied)
	})
}
