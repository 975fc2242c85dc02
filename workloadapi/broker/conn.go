package broker

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// listener closes the connections beyond maxConnections, which a client sees as Unavailable.
type listener struct {
	net.Listener
	open atomic.Int32
}

func (l *listener) Accept() (net.Conn, error) {
	for {
		raw, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		c := &counted{raw, sync.OnceFunc(func() { l.open.Add(-1) })}
		if l.open.Add(1) <= maxConnections {
			return c, nil
		}
		c.Close()
	}
}

type counted struct {
	net.Conn
	release func()
}

func (c *counted) Close() error {
	c.release()
	return c.Conn.Close()
}

// conn is a connection with a verified X.509-SVID. It lasts no longer than that SVID, because a stolen one would
// otherwise bring new keys for ever.
type conn struct {
	*tls.Conn
	server     *Server
	id         string
	chain      []*x509.Certificate
	sharesPIDs bool
	verifiedBy atomic.Pointer[identity.Bundle]
	expire     *time.Timer
}

func (*conn) AuthType() string { return "broker" }

// connOf returns the connection of one of the Server's calls.
func connOf(ctx context.Context) *conn {
	p, _ := peer.FromContext(ctx)
	return p.AuthInfo.(*conn)
}

func (c *conn) Close() error {
	c.expire.Stop()
	return c.NetConn().Close() // TLS's own Close may wait for the peer to read
}

// check closes the connection if a change of the bundle has revoked its SVID. The broker comes back with a new one.
func (c *conn) check() error {
	_, bundle := c.server.cfg.Own()
	if bundle != nil && bundle == c.verifiedBy.Load() {
		return nil
	}
	if _, err := verify(c.chain, bundle); err != nil {
		c.Close()
		return status.Errorf(codes.Unavailable, "the broker's SVID counts no more: connect again: %v", err)
	}
	c.verifiedBy.Store(bundle)
	return nil
}

var errNotReady = errors.New("the agent has no SVID yet")

// verify accepts only SVIDs of the agent's own trust domain.
func verify(chain []*x509.Certificate, b *identity.Bundle) (string, error) {
	if b == nil {
		return "", errNotReady
	}
	roots, err := x509.ParseCertificates(slices.Concat(b.X509...))
	if err != nil {
		return "", fmt.Errorf("parsing the bundle: %w", err)
	}
	id, _, err := x509svid.Verify(chain, x509bundle.FromX509Authorities(b.TrustDomain, roots))
	return id.String(), err
}

// handshaker does mutual TLS with X.509-SVIDs (Broker Endpoint section 5).
type handshaker struct {
	credentials.TransportCredentials // nil: a server calls only ServerHandshake and Info
	server                           *Server
}

func (handshaker) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

func (h handshaker) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	s := h.server
	c := &conn{server: s}
	if err := c.handshake(raw.(*counted)); err != nil {
		s.refusals.Do(func() { s.cfg.Log.Warn("a connection to the Broker API was refused", "error", err) })
		return nil, nil, err
	}
	life := time.Until(c.chain[0].NotAfter)
	if !slices.Contains(s.cfg.Allow, c.id) {
		life = min(life, handshakeTimeout) // long enough to be told
	}
	c.expire = time.AfterFunc(life, func() { raw.Close() })
	return c, c, nil
}

func (c *conn) handshake(raw *counted) error {
	own, bundle := c.server.cfg.Own()
	if own == nil {
		return errNotReady
	}
	if uc, ok := raw.Conn.(*net.UnixConn); ok {
		if p, err := attestor.PeerFromConn(uc); err == nil {
			c.sharesPIDs = p.SharesPIDs()
			p.Close()
		}
	}
	c.Conn = tls.Server(raw, &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{"h2"}, Certificates: []tls.Certificate{*own},
		ClientAuth: tls.RequireAnyClientCert, SessionTicketsDisabled: true,
		VerifyConnection: func(state tls.ConnectionState) (err error) {
			c.chain = state.PeerCertificates
			c.id, err = verify(c.chain, bundle)
			return err
		},
	})
	c.verifiedBy.Store(bundle)
	return c.Handshake()
}
