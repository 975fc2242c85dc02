package proxy

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
)

const (
	// A silent client has this long to send a ClientHello before the program may speak first.
	strangerSilence = 100 * time.Millisecond
	// serverFirstSilence replaces strangerSilence on a server-first port. It cannot be zero, because the address of a
	// machine does not show that it has a proxy, and a ClientHello arrives a moment after its connection.
	serverFirstSilence = 20 * time.Millisecond
	// A pod of the mesh also calls plainly, such as through a Service with pods of both kinds, and its program may wait
	// only a second or two for a greeting. A proxy that was too slow tries again.
	meshSilence = 500 * time.Millisecond
	restOfHello = 2 * time.Second // for what may be a ClientHello
	// strangerHandshake is what a strict proxy then leaves a pod without a proxy, which may speak TLS by itself.
	strangerHandshake = time.Second

	sourceWait       = 250 * time.Millisecond // for the name of a client's address
	maxSourceLookups = 256                    // that wait at a time

	strictHint = "the namespace is strict, so it requires mutual TLS. Add the caller to the mesh, or add the port to " +
		"the pod's annotation " + mesh.AnnotationPermissive
)

// plain describes the other end of a captured connection without mutual TLS.
type plain struct {
	name    string   // the directory's, or the address
	named   bool     // by the directory
	ids     []string // of a caller that has a proxy, by its address: good enough to deny, never to allow
	outside *outside
}

// opening is what a client's first bytes show.
type opening uint32

const (
	opensSilent opening = iota
	opensPlain
	opensMesh
	opensBroken // the connection failed before its first byte
)

// acceptsPlaintext reports whether an inbound port is permissive, by the namespace's mode or by the pod's annotation.
func (p *Proxy) acceptsPlaintext(s *state, port uint16) bool {
	return s.permissive || slices.Contains(p.cfg.Mesh.Pod.Permissive, port)
}

func (p *Proxy) startCaptured(s *socket) {
	p.addPending(s)
	p.inbound.Go(func() { p.serveCaptured(s) })
}

// serveCaptured takes an inbound connection that is pending.
func (p *Proxy) serveCaptured(s *socket) {
	m := p.cfg.Mesh
	to, err := m.programAddress(s)
	if err != nil {
		p.pending.remove(s)
		p.refuseStray(s, false, err)
		return
	}
	protocol := m.Pod.Protocols[to.Port()]
	r := route{target: to.String(), port: to.Port(), captured: true, http: protocol == mesh.ProtocolHTTP}
	<-p.starting.Done()
	if !p.acceptsPlaintext(p.state.Load(), r.port) {
		// A pod without a proxy that is silent waits for a greeting. It should not wait long for its refusal.
		if !s.speaksWithin(strangerSilence) {
			if from, silence := p.sourceOf(s); from.named && silence == 0 {
				r.handshakeTimeout = min(strangerHandshake, p.cfg.Limits.HandshakeTimeout)
			}
		}
		p.serveInbound(r, s)
		return
	}
	opens, from := p.awaitOpening(s, protocol)
	if opens == opensMesh {
		p.serveInbound(r, s)
		return
	}
	c := &conn{p: p, client: s, route: r, service: Service{Port: r.port}, own: p.state.Load().name, plain: from}
	c.row = p.rows.ofCaptured(c.service)
	if !p.pending.remove(s) {
		c.row.add(func(s *ServiceStats) { s.Limited++ })
		return
	} else if opens == opensBroken {
		s.reset() // a probe of the port
		return
	}
	if c.plain == nil {
		c.plain, _ = p.sourceOf(s)
	}
	// A silent client is admitted like a plaintext one, so it has no deadline and takes no room of the mesh's callers.
	d, _ := p.admit(c)
	switch {
	case d.Verdict == intention.Denied:
		c.record(identity.TrafficConnection, nil, d, intention.Decision{})
		s.reset()
		c.logDenial("refused a connection", d)
	case opens == opensPlain:
		c.passPlain()
	case r.http:
		c.awaitClient()
	default:
		c.awaitEither()
	}
}

// awaitOpening gives the client its time to speak first. It returns the source if it had to look it up.
func (p *Proxy) awaitOpening(s *socket, protocol string) (opening, *plain) {
	start, wait := time.Now(), strangerSilence
	if protocol == mesh.ProtocolServerFirst {
		wait = serverFirstSilence
	}
	if s.speaksWithin(wait) {
		return readOpening(s), nil
	}
	from, wait := p.sourceOf(s)
	if s.speaksWithin(wait - time.Since(start)) {
		return readOpening(s), from
	}
	return opensSilent, from
}

// sourceOf names the client's address, and says how long a ClientHello from there may take.
func (p *Proxy) sourceOf(s *socket) (_ *plain, silence time.Duration) {
	wait := sourceWait
	if p.sourceLookups.Add(1) > maxSourceLookups {
		wait = 0
	}
	defer p.sourceLookups.Add(-1)
	ctx, cancel := context.WithTimeout(p.life, wait)
	defer cancel()
	addr := addrPort(s.RemoteAddr()).Addr()
	name, inMesh, err := p.cfg.Mesh.Directory.Source(ctx, addr)
	if err != nil {
		name, silence = "", strangerSilence
	} else if inMesh {
		silence = meshSilence
	}
	if name == "" {
		return &plain{name: addr.String()}, silence
	}
	return &plain{name: name, named: true, ids: p.cfg.Mesh.Directory.SourceIDs(addr)}, silence
}

// decideAccepted decides a plaintext connection to a permissive port. A pod with a proxy makes one when the Service
// also has pods without a proxy, and that must not take it past a deny rule.
func (c *conn) decideAccepted(s *state, now time.Time) intention.Decision {
	allowed := intention.Decision{Verdict: intention.Allowed}
	if !s.hasRules(now) {
		return allowed
	}
	d := allowed
	for _, id := range c.plain.ids { // its proxy uses one of them
		d = s.rules.Decide(intention.Query{From: id, To: s.name, Port: c.route.port}, now)
		if d.Verdict != intention.Denied || d.Reason != intention.ReasonDenied {
			return allowed
		}
	}
	return d
}

// readOpening waits for the client's first bytes, and leaves them in the socket.
func readOpening(s *socket) opening {
	if err := s.fill(); err != nil && err != io.EOF {
		return opensBroken
	}
	_ = s.SetReadDeadline(time.Now().Add(restOfHello))
	name, read, err := mesh.ReadHello(s)
	_ = s.SetReadDeadline(time.Time{})
	s.unread(read)
	// A ClientHello that stalls must not become plaintext: a stranger behind a gateway may have sent it.
	if mesh.IsServerName(name) || len(read) > recordHeader && errors.Is(err, os.ErrDeadlineExceeded) {
		return opensMesh
	}
	return opensPlain
}

func (c *conn) recordPlain() {
	c.record(identity.TrafficConnection, nil, intention.Decision{Verdict: intention.Allowed}, intention.Decision{})
}

func (c *conn) passPlain() {
	c.recordPlain()
	program, err := c.dialProgram()
	if err != nil {
		c.programFailed(err)
		c.finish(false)
		return
	}
	(&tunnel{conn: c}).start(counted{c.client, c.row}, program)
}

// awaitClient serves a silent client of a program that never speaks first. That program cannot close an idle
// connection that it does not know of, so the proxy does.
func (c *conn) awaitClient() {
	if !c.client.speaksWithin(httpIdleTimeout) {
		c.finish(true)
		return
	}
	switch readOpening(c.client) {
	case opensMesh:
		c.restartAsMesh()
	case opensPlain:
		c.passPlain()
	default:
		c.finish(false)
	}
}

// awaitEither dials the program for a silent client. The side that speaks first decides what the connection is.
func (c *conn) awaitEither() {
	program, err := c.dialProgram()
	if err != nil {
		c.programFailed(err)
		c.finish(false)
		return
	}
	var first atomic.Uint32
	settle := func(o opening) opening {
		if first.CompareAndSwap(uint32(opensSilent), uint32(o)) && o == opensPlain {
			c.recordPlain()
		}
		return opening(first.Load())
	}
	t, client := &tunnel{conn: c}, counted{c.client, c.row}
	go func() {
		opens := opensPlain
		if errors.Is(program.fill(), net.ErrClosed) {
			opens = opensBroken
		}
		if settle(opens) != opensMesh {
			t.run(client, program, nil)
		}
	}()
	c.p.inbound.Go(func() {
		opens := readOpening(c.client)
		if settle(opens) == opensMesh {
			c.restartAsMesh()
			return
		} else if opens == opensMesh {
			c.cut(refusal(reasonLateHello))
		}
		t.run(program, client, nil)
	})
}

// restartAsMesh gives up a connection that was admitted as plaintext, and serves its client as a new one.
func (c *conn) restartAsMesh() {
	if c.release(true) {
		c.p.addPending(c.client)
		c.p.serveInbound(c.route, c.client)
	}
}

// counted is the peer's side of a plain tunnel.
type counted struct {
	*socket
	row *row
}

func (c counted) next() (*buffer, error) {
	b, err := c.socket.next()
	if b != nil {
		c.row.received.Add(uint64(len(b.data)))
	}
	return b, err
}

func (c counted) Write(p []byte) (int, error) {
	c.row.sent.Add(uint64(len(p)))
	return c.socket.Write(p)
}
