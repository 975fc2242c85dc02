package proxy

import (
	"cmp"
	"crypto/tls"
	"errors"
	"net"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/reasontext"
)

var errNoIdentity = errors.New(reasonNoIdentity)

// route says where an inbound connection goes and how.
type route struct {
	target              string
	port                uint16     // as rules see it
	source              netip.Addr // zero: any
	protocol            Protocol
	xfcc, proxyProtocol bool
	captured            bool // the client has chosen the target
	http                bool // the program speaks only HTTP, and it is always parsed

	handshakeTimeout time.Duration // 0: that of the limits
	program          *programState // nil unless the listener is a fixed one
}

// programState is what the connections of a fixed listener know about its program.
type programState struct {
	down    atomic.Bool // the program has refused a connection, and has not been seen since
	probing sync.Mutex  // so that a program that is back gets only one probe
}

// route returns the route of a fixed listener. Function serveCaptured derives the others.
func (in *Inbound) route() route {
	return route{
		target: in.Target, port: portOf(in.Target), protocol: in.Protocol,
		xfcc: in.XFCC, proxyProtocol: in.ProxyProtocol, source: in.Source, program: new(programState),
	}
}

func (p *Proxy) addPending(s *socket) {
	if p.pending.add(s) > p.cfg.Limits.Handshakes || p.life.Err() != nil {
		p.pending.evict()
	}
}

func (p *Proxy) startInbound(r route, s *socket) {
	p.addPending(s)
	p.inbound.Go(func() { p.serveInbound(r, s) })
}

// serveInbound returns once other goroutines have taken over, which frees the large stack of the handshake.
func (p *Proxy) serveInbound(r route, s *socket) {
	c := &conn{p: p, client: s, route: r, service: Service{Port: r.port}}
	if err := c.probeProgram(); err != nil {
		p.pending.remove(s)
		c.row = p.rows.of(c.service)
		c.programFailed(err)
		s.reset()
		return
	}

	client, err := c.authenticate()
	evicted := !p.pending.remove(s)
	if r.captured {
		c.row = p.rows.ofCaptured(c.service)
	} else {
		c.row = p.rows.of(c.service)
	}
	if evicted {
		c.row.add(func(s *ServiceStats) { s.Limited++ })
		return
	} else if err != nil {
		c.refuseStranger(client, err)
		return
	}
	client.row = c.row
	d, shadow := p.admit(c)
	if d.Verdict == intention.Denied {
		c.record(identity.TrafficConnection, nil, d, shadow)
		s.reset()
		c.logDenial("refused a connection", d)
		return
	}
	if c.parsed {
		c.record(identity.TrafficConnection, nil, d, shadow)
		go c.serveHTTP(client)
		return
	}
	// The record follows the dial, because the members take an allowed connection for a call that has worked.
	program, err := c.dialProgram()
	if err != nil && !errors.Is(err, net.ErrClosed) {
		d.Reason = identity.FailedProgram
	}
	c.record(identity.TrafficConnection, nil, d, shadow)
	if err != nil {
		c.programFailed(err)
		c.finish(false)
		return
	}
	var from stream = client
	if r.proxyProtocol {
		from = &withoutProxyHeader{stream: from, conn: c}
	}
	t := &tunnel{conn: c}
	if c.observed {
		o := c.observe(from)
		from, t.peerEnded = o, o.stop
	}
	t.start(from, program)
}

// probeProgram returns an error if the program has refused a connection, and still does. The client is then refused
// before the handshake, which is the last moment at which its proxy can turn to another instance.
//
// Each such client causes a probe, so the first one after the program's return gets through. The client has proven
// nothing yet, so the probe carries no data.
func (c *conn) probeProgram() error {
	program := c.route.program
	if program == nil || !program.down.Load() {
		return nil
	}

	program.probing.Lock()
	defer program.probing.Unlock()
	if !program.down.Load() {
		return nil
	}
	probe, err := c.newSocket(c.p.life, c.route.target, c.p.cfg.Limits.DialTimeout)
	c.programTried(err)
	if errors.Is(err, syscall.ECONNREFUSED) {
		return err
	}
	if err == nil {
		probe.Close()
	}
	program.down.Store(false)
	return nil
}

// authenticate runs the handshake and sets both names. No decision is taken inside the handshake, because package tls
// calls back before the client has proven that it has the certificate's key.
func (c *conn) authenticate() (*secure, error) {
	p := c.p
	s := p.state.Load()
	c.own = s.name
	if !s.hasIdentity(p.cfg.Now()) {
		return nil, errNoIdentity
	}
	client, err := handshake(c.client, tls.Server, s.creds.serverConfig(c.p, c.route.protocol),
		cmp.Or(c.route.handshakeTimeout, p.cfg.Limits.HandshakeTimeout))
	if err == nil {
		err = c.identify(client)
	}
	if err == nil {
		c.service.Peer = c.peer.Load().id.String()
	}
	return client, err
}

// identify sets the peer of a finished handshake. It uses the current bundles, because a peer can drag a handshake out.
func (c *conn) identify(side *secure) error {
	s := c.p.state.Load()
	if s.creds == nil {
		return errNoIdentity
	}
	peer, err := s.creds.verify(side.tls.ConnectionState().PeerCertificates)
	c.peer.Store(peer)
	return err
}

// refuseStranger records and closes a connection whose client has proven no name.
func (c *conn) refuseStranger(client *secure, err error) {
	defer c.client.reset()
	// One who waits for a greeting until the deadline is worth a record in the mesh, which may have refused it.
	if client != nil && client.records.received == 0 && !(c.route.captured && errors.Is(err, os.ErrDeadlineExceeded)) {
		return // a probe of the port
	}
	reason := reasonHandshake
	for _, known := range []error{errNoIdentity, errNotFederated, errRevoked, errBadSVID} {
		if errors.Is(err, known) {
			reason = known.Error()
		}
	}
	const handshakeRecord = 22
	if client != nil && client.records.received <= recordHeader && client.records.header[0] != handshakeRecord {
		reason = reasonPlaintext
	}
	attrs := []any{"address", c.client.RemoteAddr().String(), "port", c.service.Port, "error", printable(err)}
	if errors.Is(err, errNotFederated) {
		attrs = append(attrs, "hint", notFederatedHint)
	} else if c.route.captured && client != nil && !mesh.IsServerName(client.tls.ConnectionState().ServerName) {
		c.plain, _ = c.p.sourceOf(c.client)
		attrs = append(attrs, "from", c.plain.name, "hint", strictHint)
	}
	c.record(identity.TrafficConnection, nil, refusal(reason), intention.Decision{})
	c.row.log.warn(c.p.cfg.Log, "refused a connection: "+reasontext.Reword(reason), attrs...)
}

func (c *conn) dialProgram() (*socket, error) {
	s, err := c.dial(c.p.life, c.route.target)
	c.programTried(err)
	if c.route.program != nil && errors.Is(err, syscall.ECONNREFUSED) {
		c.route.program.down.Store(true)
	}
	if err == nil && c.route.proxyProtocol {
		// A socket keeps its write error, so its next use reports a failure here.
		_, _ = s.Write(proxyHeader(c.client.RemoteAddr(), c.client.LocalAddr(), c.service.Peer))
	}
	return s, err
}

func (c *conn) programFailed(err error) {
	if errors.Is(err, net.ErrClosed) {
		return // the proxy itself has ended the connection
	}
	c.row.add(func(s *ServiceStats) { s.TargetFailures++ })
	c.countProgramFailure()
	// The errors of net/http can quote a request or an answer, which may hold secrets.
	text := "the program closed the connection, or does not speak the client's version of HTTP"
	if network, ok := errors.AsType[*net.OpError](err); ok {
		text = printable(network)
	}
	hint := "check that the program runs and listens on this address"
	if c.route.captured && errors.Is(err, syscall.ECONNREFUSED) {
		hint = "the program is not running, or listens on localhost only. It must listen on the pod's address"
	}
	c.row.log.warn(c.p.cfg.Log, "the program does not answer", "target", c.route.target, "error", text, "hint", hint)
}
