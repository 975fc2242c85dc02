package proxy

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// This file is for a program that embeds a Proxy without listeners, and serves its connections itself. They enter the
// proxy's own table, so the same code admits, counts, reviews and cuts them.

// RunEmbedded takes the place of Run. It returns after Close.
func (p *Proxy) RunEmbedded() {
	var background sync.WaitGroup
	background.Go(p.reportHourly)
	for p.alarm.wait() {
		p.change(func(*state) {})
	}
	background.Wait()
}

// Accepted is the connection below the TLS of an admitted client. Every request on it must pass Begin.
type Accepted struct {
	net.Conn
	conn     *conn
	finish   sync.Once
	hijacked atomic.Bool
}

// Accept runs the handshake and decides the connection. The result's NetConn is an *Accepted. After an error, raw is
// closed.
func (p *Proxy) Accept(raw net.Conn, protocol Protocol) (*tls.Conn, error) {
	local := raw.LocalAddr().String()
	r := route{target: local, port: portOf(local), http: true}
	c := &conn{p: p, client: &socket{streamConn: resetter{raw}}, route: r, service: Service{Port: r.port}}
	if r.port == 0 { // a deny that names a port would not match
		raw.Close()
		return nil, fmt.Errorf("the listener's address %q has no port. Listen on TCP", local)
	}
	a := &Accepted{Conn: raw, conn: c}
	p.addPending(c.client)
	client, err := a.authenticate(protocol)
	evicted := !p.pending.remove(c.client)
	c.row = p.rows.of(c.service)
	switch {
	case evicted:
		return nil, errors.New(reasonLimit)
	case errors.Is(err, io.EOF): // a probe of the port
		raw.Close()
		return nil, err
	case err != nil:
		c.refuseStranger(nil, err)
		return nil, err
	}
	d, shadow := p.admit(c)
	c.record(identity.TrafficConnection, nil, d, shadow)
	if d.Verdict == intention.Denied {
		c.client.reset()
		c.logDenial("refused a connection", d)
		return nil, errors.New(d.Reason)
	}
	return client, nil
}

// authenticate is like conn.authenticate.
func (a *Accepted) authenticate(protocol Protocol) (*tls.Conn, error) {
	c := a.conn
	s := c.p.state.Load()
	if c.own = s.name; !s.hasIdentity(c.p.cfg.Now()) {
		return nil, errNoIdentity
	}
	client := tls.Server(a, s.creds.serverConfig(c.p, protocol))
	defer time.AfterFunc(c.p.cfg.Limits.HandshakeTimeout, c.client.reset).Stop()
	if err := client.Handshake(); err != nil {
		return nil, err
	}
	if s = c.p.state.Load(); s.creds == nil {
		return nil, errNoIdentity
	}
	peer, err := s.creds.verify(client.ConnectionState().PeerCertificates)
	if err != nil {
		return nil, err
	}
	c.peer.Store(peer)
	c.service.Peer = peer.id.String()
	return client, nil
}

// Peer returns the SPIFFE ID that the client has proven.
func (a *Accepted) Peer() string { return a.conn.service.Peer }

// Hijacked says that the present request lasts as long as the connection, even after its handler has returned.
func (a *Accepted) Hijacked() { a.hijacked.Store(true) }

// Close takes the connection out of the table. What was written still reaches the client.
func (a *Accepted) Close() error {
	a.finish.Do(func() {
		a.conn.takeSockets()
		a.conn.finish(true)
	})
	return a.Conn.Close()
}

// Denial says why a request was refused. The client may learn it.
type Denial struct {
	Status int // of HTTP
	Text   string
}

// Begin decides and counts a request, and deletes the headers that the rules do not see. An allowed one is decided
// again at every change until end is called. If it is then denied, cut is called, perhaps just after end, and must not
// block. With a nil cut, the whole connection is reset.
func (a *Accepted) Begin(r *http.Request, cut func()) (end func(), _ *Denial) {
	c := a.conn
	x := &exchange{conn: c, request: intention.Normalize(r, ""), cancel: cut}
	d := x.admit()
	if d.Verdict == intention.Allowed {
		// The program owns r.Header from here on, and reviews must not read it meanwhile.
		r.Header = r.Header.Clone()
		return func() {
			if !a.hijacked.Load() {
				x.end()
			}
		}, nil
	}
	c.logDenial("refused a request", d)
	return nil, &Denial{statusOf(d), deniedPrefix + d.Reason}
}

// resetter makes any connection a socket that can only be reset.
type resetter struct{ net.Conn }

func (resetter) SyscallConn() (syscall.RawConn, error) { return nil, errors.ErrUnsupported }
func (resetter) CloseWrite() error                     { return errors.ErrUnsupported }

func (r resetter) Close() error {
	if tcp, ok := r.Conn.(*net.TCPConn); ok {
		_ = tcp.SetLinger(0)
	}
	return r.Conn.Close()
}

// ClientTLS returns a configuration that presents the current SVID, and only to a server with one of the names. The
// proxy does not track or close these connections.
func (p *Proxy) ClientTLS(ids []string) *tls.Config {
	current := func() (*credentials, error) {
		if s := p.state.Load(); s.hasIdentity(p.cfg.Now()) {
			return s.creds, nil
		}
		return nil, errNoIdentity
	}
	return &tls.Config{
		MinVersion:         tls.VersionTLS13,
		CurvePreferences:   p.keyExchanges,
		InsecureSkipVerify: true, // of the host name: VerifyConnection checks the chain and the SPIFFE ID
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			creds, err := current()
			if err != nil {
				return nil, err
			}
			return &creds.cert, nil
		},
		VerifyConnection: func(s tls.ConnectionState) error {
			creds, err := current()
			if err != nil {
				return err
			}
			server, err := p.verifyUnrevoked(creds, s.PeerCertificates)
			if err == nil && !slices.Contains(ids, server.id.String()) {
				return fmt.Errorf("the server presented the SPIFFE ID %s, expected one of %q", server.id, ids)
			}
			return err
		},
	}
}
