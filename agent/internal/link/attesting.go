package link

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
)

// Attesting is a connection on which the agent attests. It may then carry the session, which saves a handshake.
type Attesting struct {
	*grpc.ClientConn
	addr    string
	patient bool // see Session
}

var errNoRedial = errors.New("the connection to the member closed during or after node attestation. The agent will " +
	"open a new connection")

// DialToAttest is like Dial, but the handshake may take up to limit. gRPC does not connect again when the connection
// breaks: the new one would not be an agent's, and its member would be verified only as at first contact.
func (l *Link) DialToAttest(addr string, tlsConfig *tls.Config, timeout, limit time.Duration,
	reached *atomic.Bool) (*Attesting, error) {
	dial, patient := l.dialFunc(reached), l.Slack() > 0
	var dialled atomic.Bool
	once := func(ctx context.Context, addr string) (net.Conn, error) {
		if dialled.Swap(true) {
			return nil, errNoRedial
		}
		return dial(ctx, addr)
	}
	conn, err := l.newClient(addr, tlsConfig, once, timeout, limit)
	if err != nil {
		return nil, err
	}
	return &Attesting{ClientConn: conn, addr: addr, patient: patient}, nil
}

// Keep takes over a connection that the member serves under the agent's present SVID, for the next Connect. It closes
// the one that it held before. c may be nil.
func (l *Link) Keep(c *Attesting) {
	if old := l.kept.Swap(c); old != nil {
		old.Close()
	}
}
