package clienttest

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
)

// Member is a fake member that answers with the serial number of the caller's SVID.
type Member struct {
	adminv1.UnimplementedAdminServer
	name    string
	Address string
	Server  *grpc.Server
	Gone    chan string // serials of connections that ended

	mu     sync.Mutex
	serial map[string]string // by the client's address
	fault  error
	asked  int
	calls  chan struct{} // if set, each call announces itself here
	hold   chan struct{} // and then waits for this channel
}

// StartMember serves a fake member until the test ends.
func StartMember(t *testing.T, d *Domain, name, address string) *Member {
	t.Helper()
	cert, err := d.CA.MemberCertificate()
	if err != nil {
		t.Fatal(err)
	}
	l, err := tls.Listen("tcp", address, &tls.Config{
		Certificates: []tls.Certificate{*cert}, NextProtos: []string{api.ALPNAdmin},
		ClientAuth: tls.RequireAnyClientCert, MinVersion: tls.VersionTLS13,
	})
	if err != nil {
		t.Fatal(err)
	}
	m := &Member{
		name: name, Address: l.Addr().String(), Server: grpc.NewServer(), serial: map[string]string{},
		Gone: make(chan string, 100),
	}
	adminv1.RegisterAdminServer(m.Server, m)
	go func() { _ = m.Server.Serve(seenListener{l, m}) }()
	t.Cleanup(m.Server.Stop)
	return m
}

// seenListener records the client certificate of each connection.
type seenListener struct {
	net.Listener
	m *Member
}

type seenConn struct {
	net.Conn
	once   sync.Once
	closed func()
}

// Close implements net.Conn.
func (c *seenConn) Close() error {
	c.once.Do(c.closed)
	return c.Conn.Close()
}

// Accept implements net.Listener.
func (l seenListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	if err := c.(*tls.Conn).Handshake(); err != nil {
		return c, nil
	}
	serial := c.(*tls.Conn).ConnectionState().PeerCertificates[0].SerialNumber.Text(16)
	l.m.mu.Lock()
	l.m.serial[c.RemoteAddr().String()] = serial
	l.m.mu.Unlock()
	return &seenConn{Conn: c, closed: func() { l.m.Gone <- serial }}, nil
}

// Status answers with the member's name, and the caller's serial number.
func (m *Member) Status(ctx context.Context, _ *adminv1.Empty) (*adminv1.StatusResponse, error) {
	p, _ := grpcpeer.FromContext(ctx)
	m.mu.Lock()
	serial, fault, calls, hold := m.serial[p.Addr.String()], m.fault, m.calls, m.hold
	m.asked++
	request := fmt.Sprintf("request-%d", m.asked)
	m.mu.Unlock()
	_ = grpc.SetTrailer(ctx, metadata.Pairs(api.RequestIDKey, request)) // fails outside of a call only
	if calls != nil {
		calls <- struct{}{}
		select {
		case <-hold:
		case <-ctx.Done():
			return nil, status.FromContextError(ctx.Err()).Err()
		}
	}
	return &adminv1.StatusResponse{TrustDomain: m.name + " " + serial}, api.ToStatus(fault)
}

// Set makes later calls return fault. If calls is not nil, each call sends to it and then waits for hold.
func (m *Member) Set(fault error, calls, hold chan struct{}) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.fault, m.calls, m.hold = fault, calls, hold
}

// Connections counts the connections accepted so far.
func (m *Member) Connections() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.serial)
}
