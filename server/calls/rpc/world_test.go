package rpc

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/url"
	"os"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
)

const deadline = 30 * time.Second

// world is a Listener and a Server with the health service. Its TLS accepts every certificate.
type world struct {
	port *Listener
	srv  *Server
	log  *lockedBuffer
}

// openPolicy accepts every agent and workload. The tests that use it make no calls as admins.
type openPolicy struct{ Policy }

func (openPolicy) LiveAgent(c Caller) (*identity.Agent, error) {
	return &identity.Agent{ID: c.ID.String()}, nil
}

func (p openPolicy) Admit(_ context.Context, c Caller, door authn.Door) (v authn.Verdict, err error) {
	if door == authn.Agent {
		v.Agent, err = p.LiveAgent(c)
	}
	return v, err
}

type noAudit struct{}

func (noAudit) Record(context.Context, ...audit.Event) error { return nil }
func (noAudit) Note(string, audit.Event)                     {}

func newWorld(t *testing.T) *world { return newWorldOn(t, ListenConfig{}) }

func newWorldOn(t *testing.T, lc ListenConfig) *world {
	t.Helper()
	w := &world{log: &lockedBuffer{}}
	lc.Log = slog.New(slog.NewTextHandler(w.log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	lc.TLS = &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{ALPN, api.ALPNRaft, api.ALPNAdmin},
		ClientAuth: tls.RequestClientCert, SessionTicketsDisabled: true,
		Certificates: []tls.Certificate{*w.certificate(t, "/countersign/member/m1")},
	}
	var err error
	if lc.TCP, err = net.Listen("tcp", "127.0.0.1:0"); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { lc.TCP.Close() })
	if w.port, err = NewListener(lc); err != nil {
		t.Fatal(err)
	}
	w.srv, err = New(Config{
		Policy: openPolicy{}, Audit: noAudit{}, Now: time.Now, Log: lc.Log,
		ReadBarrier: func(context.Context) error { return nil }, Revision: func() uint64 { return 1 },
		AdmitChange: func(context.Context) error { return nil },
	})
	if err != nil {
		t.Fatal(err)
	}
	return w
}

// start serves until the test ends.
func (w *world) start(t *testing.T) *world {
	var wg sync.WaitGroup
	wg.Go(func() { w.port.Run(t.Context()) })
	for g, on := range map[GRPC]net.Listener{
		w.srv.Agents: w.port.Agents(), w.srv.Guests: w.port.Guests(), w.srv.Candidates: w.port.Candidates(),
	} {
		healthv1.RegisterHealthServer(g, health.NewServer())
		wg.Go(func() { g.Serve(on) })
	}
	t.Cleanup(func() {
		w.srv.Stop()
		wg.Wait()
	})
	return w
}

// certificate makes a self-signed certificate for a SPIFFE ID.
func (w *world) certificate(t *testing.T, path string) *tls.Certificate {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	c := &x509.Certificate{URIs: []*url.URL{{Scheme: "spiffe", Host: "example.org", Path: path}}}
	der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}

func (w *world) dial(t *testing.T, cert *tls.Certificate) *grpc.ClientConn {
	t.Helper()
	creds := credentials.NewTLS(w.tlsClient(t, cert, ALPN))
	conn, err := grpc.NewClient("passthrough:///"+w.port.Addr().String(), grpc.WithTransportCredentials(creds),
		grpc.WithNoProxy())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

func checkHealth(t *testing.T, conn *grpc.ClientConn) error {
	ctx, cancel := context.WithTimeout(t.Context(), deadline)
	defer cancel()
	_, err := healthv1.NewHealthClient(conn).Check(ctx, &healthv1.HealthCheckRequest{})
	return err
}

func wantCode(t *testing.T, err error, code codes.Code) {
	t.Helper()
	if status.Code(err) != code {
		t.Fatalf("error %v: want %v", err, code)
	}
}

func (w *world) tlsClient(t *testing.T, cert *tls.Certificate, alpn ...string) *tls.Config {
	t.Helper()
	conf := &tls.Config{InsecureSkipVerify: true, NextProtos: alpn, MinVersion: tls.VersionTLS12}
	if cert != nil {
		conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return cert, nil }
	}
	return conf
}

// wantClosed reads until the other side hangs up.
func wantClosed(t *testing.T, c net.Conn) {
	t.Helper()
	c.SetDeadline(time.Now().Add(deadline))
	if _, err := io.Copy(io.Discard, c); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatal("the connection stays open")
	}
}

func eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(deadline); !ok(); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("never happened: %s", what)
		}
	}
}

// privateDir is a t.TempDir whatever the umask.
func privateDir(t testing.TB) string {
	t.Helper()
	dir := t.TempDir()
	if err := os.Chmod(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	return dir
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
