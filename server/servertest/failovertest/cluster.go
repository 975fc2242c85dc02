package failovertest

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"countersign.io/countersign/api"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/resolve"
)

// Some callers shuffle the members, so a member is known by when it is tried: the name that is looked up first leads to
// the member with the fault.
const first, second = "first", "second"

// Cluster is two fake members of the trust domain example.org.
type Cluster struct {
	Addresses []string
	Bundle    *identity.Bundle
	Root      *x509.Certificate
	Pin       string

	fault     Fault
	caller    Caller
	ca        *ca.CA
	listeners map[string]*bufconn.Listener
	health    map[string]*health.Server
	frozen    atomic.Bool // the first member sends nothing any more
	restarts  atomic.Bool // the second member refuses connections

	mu        sync.Mutex // guards what follows
	firstHost string
	asked     []string // the members that have received a request
	dialled   int
	open      int // connections that the caller has not closed
}

func newCluster(t *testing.T, fault Fault, caller Caller) *Cluster {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	authority, pkcs8, err := ca.NewX509Authority(td, identity.P256, 30*24*time.Hour, time.Now())
	check(t, err)
	authority.SealedKey = []byte("unused")
	key, err := x509.ParsePKCS8PrivateKey(pkcs8)
	check(t, err)
	root, err := x509.ParseCertificate(authority.Cert)
	check(t, err)
	c := &Cluster{
		Addresses: []string{"a.test:8443", "b.test:8443"}, Root: root, Pin: node.Pin(root.RawSubjectPublicKeyInfo),
		Bundle: &identity.Bundle{TrustDomain: td, Sequence: 1, X509: [][]byte{root.Raw}},
		fault:  fault, caller: caller, listeners: map[string]*bufconn.Listener{},
		health: map[string]*health.Server{first: health.NewServer(), second: health.NewServer()},
	}
	for _, name := range []string{first, second} {
		var ahead time.Duration
		if name == first && fault == earlyCertificate {
			ahead = 24 * time.Hour
		}
		now := func() time.Time { return time.Now().Add(ahead) }
		c.ca, err = ca.New(ca.Config{TrustDomain: td, MemberName: name, Now: now}) // the second stays, for Issue
		check(t, err)
		check(t, c.ca.SetAuthorities([]identity.Authority{authority},
			func(identity.Authority) (crypto.Signer, error) { return key.(crypto.Signer), nil }))
		cert, err := c.ca.MemberCertificate()
		check(t, err)
		c.serve(t, name, cert)
	}
	leaderless()(c) // both members are current
	return c
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Issue returns the chain of an SVID with the given path.
func (c *Cluster) Issue(path string, key crypto.PublicKey) ([][]byte, error) {
	prepared, err := c.ca.PrepareX509(identity.Issuance{
		ID: spiffeid.RequireFromPath(c.Bundle.TrustDomain, path), PublicKey: key,
	})
	if err != nil {
		return nil, err
	}
	svid, err := prepared.Issue()
	if err != nil {
		return nil, err
	}
	return svid.Chain, nil
}

// Attach makes a dialer use the cluster's DNS and network.
func (c *Cluster) Attach(d *resolve.Dialer) { d.Lookup, d.Connect = c.lookUp, c.connect }

func (c *Cluster) lookUp(_ context.Context, host string) ([]string, error) {
	c.mu.Lock()
	if c.firstHost == "" {
		c.firstHost = host
	}
	name := second
	if host == c.firstHost {
		name = first
	}
	c.mu.Unlock()
	if c.fault == slowNames || (c.fault == slowName && name == first) {
		time.Sleep(lookupDelay)
	}
	return []string{name}, nil
}

func (c *Cluster) connect(ctx context.Context, _, address string) (net.Conn, error) {
	name, _, _ := net.SplitHostPort(address)
	switch {
	case name == first && c.fault == deadProcess, name == second && c.restarts.Load():
		return nil, syscall.ECONNREFUSED
	case name == first && c.fault == deadHost:
		<-ctx.Done()
		return nil, ctx.Err()
	}
	conn, err := c.listeners[name].DialContext(ctx)
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.dialled++
	c.open++
	return &clientConn{Conn: conn, cluster: c, member: name}, nil
}

// clientConn is the caller's end of a connection.
type clientConn struct {
	net.Conn
	cluster *Cluster
	member  string
	closed  sync.Once
}

// Read drops what a frozen member sends, including its answers to keep-alive pings.
func (c *clientConn) Read(p []byte) (int, error) {
	for {
		n, err := c.Conn.Read(p)
		if err != nil || c.member != first || !c.cluster.frozen.Load() {
			return n, err
		}
	}
}

// Close counts the connection as closed.
func (c *clientConn) Close() error {
	c.closed.Do(func() {
		c.cluster.mu.Lock()
		defer c.cluster.mu.Unlock()
		c.cluster.open--
	})
	return c.Conn.Close()
}

// serve runs a member that answers every method in the same way.
func (c *Cluster) serve(t *testing.T, name string, cert *tls.Certificate) {
	if c.fault == hungHandshake {
		c.frozen.Store(true)
	}
	conf := &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{"h2", api.ALPNAdmin}, ClientAuth: c.caller.clientAuth(),
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
			if c.fault == busy {
				time.Sleep(busyDelay)
			}
			return cert, nil
		},
	}
	server := grpc.NewServer(grpc.Creds(credentials.NewTLS(conf)),
		grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
			return api.ToStatus(c.answer(name, stream))
		}))
	healthv1.RegisterHealthServer(server, c.health[name])
	listener := bufconn.Listen(1 << 16)
	c.listeners[name] = listener
	go func() { _ = server.Serve(listener) }() // it ends with Stop
	t.Cleanup(server.Stop)
}

func (c *Cluster) answer(name string, stream grpc.ServerStream) error {
	c.mu.Lock()
	c.asked = append(c.asked, name)
	c.mu.Unlock()
	if name == first {
		switch c.fault {
		case busy:
			time.Sleep(busyDelay)
		case Hung:
			c.frozen.Store(true)
			<-stream.Context().Done()
			return stream.Context().Err()
		case Unavailable:
			return fmt.Errorf("%w: there is no leader", identity.ErrUnavailable)
		case WrongClock:
			return fmt.Errorf("%w: %w: the token has expired", identity.ErrUnauthenticated, identity.ErrWrongTime)
		case Refusal:
			return fmt.Errorf("%w: no entry matches", identity.ErrDenied)
		}
	}
	if c.caller.Admit != nil {
		client, _ := peer.FromContext(stream.Context())
		if err := c.caller.Admit(client.AuthInfo.(credentials.TLSInfo).SPIFFEID.Path); err != nil {
			return err
		}
	}
	if c.caller.Answer == nil {
		return stream.SendMsg(&emptypb.Empty{})
	}
	response, err := c.caller.Answer(c, func(request proto.Message) error { return stream.RecvMsg(request) })
	if err != nil {
		return err
	}
	err = stream.SendMsg(response)
	if c.caller.streams {
		<-stream.Context().Done()
	}
	return err
}
