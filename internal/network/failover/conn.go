package failover

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/identity"
)

// Conn is a gRPC connection to one member. If it breaks, gRPC connects again to the same address, and never to another.
type Conn struct {
	*grpc.ClientConn
	Address string
	Peer    *x509.Certificate // what the member presented in the first handshake

	unused atomic.Pointer[tls.Conn] // until gRPC takes it
}

// newConn hands the connection that has won a race to gRPC. TLS stays outside of gRPC, which would keep only the text
// of a handshake's error, and would insist on its own ALPN protocol.
func (m Members) newConn(address string, first *tls.Conn) (*Conn, error) {
	c := &Conn{Address: address, Peer: first.ConnectionState().PeerCertificates[0]}
	c.unused.Store(first)
	// A dialer of our own also keeps gRPC from using HTTPS_PROXY, which leads out of the members' network.
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		if conn := c.unused.Swap(nil); conn != nil {
			return alertConn{conn}, nil
		}
		conn, err := m.connect(ctx, address)
		if err != nil {
			return nil, err
		}
		return alertConn{conn}, nil
	}
	var err error
	c.ClientConn, err = grpc.NewClient("passthrough:///"+address, append(slices.Clone(m.Options),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(dial))...)
	if err != nil {
		first.Close()
		return nil, fmt.Errorf("%w: member %q: %w", identity.ErrInvalid, address, err)
	}
	return c, nil
}

// alertConn leaves it to the reader to report a connection that the member has closed. In TLS 1.3, a server rejects a
// certificate only after the client's handshake has ended. A write would then often fail with a broken pipe before gRPC
// has read the alert that gives the reason. gRPC always reads, so it still notices the failure at once.
type alertConn struct{ net.Conn }

func (c alertConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	if errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET) {
		return len(p), nil
	}
	return n, err
}

// Close closes the connection, even if no call has used it.
func (c *Conn) Close() error {
	err := c.ClientConn.Close()
	if conn := c.unused.Swap(nil); conn != nil { // gRPC's dialer may take it concurrently
		err = errors.Join(err, conn.Close())
	}
	return err
}
