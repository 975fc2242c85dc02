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
	verified   atomic.Pointer[verification]
	expire     *time.Timer
	verdict    *verdict
}

// verification is the result of verifying a connection's SVID by one bundle.
type verification struct {
	bundle *identity.Bundle
	id     string
	chains [][]*x509.Certificate
}

func (*conn) AuthType() string { return "broker" }

// connOf returns the connection of one of the Server's calls.
func connOf(ctx context.Context) *conn {
	p, _ := peer.FromContext(ctx)
	return p.AuthInfo.(*conn)
}

func (c *conn) Close() error {
	c.expire.Stop()
	c.verdict.stop()
	return c.NetConn().Close() // TLS's own Close may wait for the peer to read
}

// check closes the connection if its SVID has been revoked. The broker comes back with a new one.
func (c *conn) check() error {
	_, bundle := c.server.cfg.Own()
	if _, err := c.verify(bundle); err != nil {
		c.Close()
		return status.Errorf(codes.Unavailable, "the broker's SVID is no longer valid (%v). Reconnect with a new SVID",
			err)
	}
	return nil
}

// verify returns the broker's ID. It checks signatures once for each bundle, but revocations every time, because they
// need not change the bundle.
func (c *conn) verify(bundle *identity.Bundle) (id string, err error) {
	v := c.verified.Load()
	if v == nil || v.bundle != bundle {
		if v, err = verifySignatures(c.chain, bundle); err != nil {
			return "", err
		}
		c.verified.Store(v)
	}
	if check := c.server.cfg.CheckChains; check != nil {
		err = check(v.chains)
	}
	return v.id, err
}

var errNotReady = errors.New("the agent has no SVID yet")

// verifySignatures accepts only SVIDs of the agent's own trust domain.
func verifySignatures(chain []*x509.Certificate, b *identity.Bundle) (*verification, error) {
	if b == nil {
		return nil, errNotReady
	}
	roots, err := x509.ParseCertificates(slices.Concat(b.X509...))
	if err != nil {
		return nil, fmt.Errorf("parsing the bundle: %w", err)
	}
	id, chains, err := x509svid.Verify(chain, x509bundle.FromX509Authorities(b.TrustDomain, roots))
	if err != nil {
		return nil, err
	}
	return &verification{bundle: b, id: id.String(), chains: chains}, nil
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
	allowed := slices.Contains(s.cfg.Allow, c.id)
	if !allowed {
		life = min(life, handshakeTimeout) // long enough to be told
	}
	c.expire = time.AfterFunc(life, func() { raw.Close() })
	if allowed && s.cfg.Watch != nil {
		c.watch()
	}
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
			c.id, err = c.verify(bundle)
			return err
		},
	})
	return c.Handshake()
}
