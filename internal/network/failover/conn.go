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
			return conn, nil
		}
		return m.connect(ctx, address)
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

// Close closes the connection, even if no call has used it.
func (c *Conn) Close() error {
	err := c.ClientConn.Close()
	if conn := c.unused.Swap(nil); conn != nil { // gRPC's dialer may take it concurrently
		err = errors.Join(err, conn.Close())
	}
	return err
}
