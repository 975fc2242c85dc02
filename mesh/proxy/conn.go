package proxy

import (
	"context"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/internal/network/sockopt"
	"countersign.io/countersign/mesh/intention"
)

// conn is an admitted connection with all sockets that serve it.
type conn struct {
	// These do not change after the admission.
	p        *Proxy
	service  Service
	row      *row
	own      string // the proxy's name in the handshake
	client   *socket
	route    route // inbound only, like the next two
	parsed   bool
	observed bool     // a copy is parsed for shadow rules
	plain    *plain   // nil: mutual TLS
	predial  *predial // nil unless the destination was dialled before the client was accepted
	intoMesh bool     // of an outbound route with the option mesh

	peer   atomic.Pointer[peer] // nil until the handshake of an outbound connection is done
	memory int64                // guarded by p.memory

	routeFailure selfreport.Cause // of the last dial or handshake; only their goroutine uses it

	mu        sync.Mutex
	closed    bool
	sockets   []*socket
	exchanges map[*exchange]struct{}
	idle      *time.Timer // runs once one direction has ended
	grace     *time.Timer // for the next review: see watchPeer
}

func refusal(reason string) intention.Decision { return intention.Decision{Reason: reason} }

func (c *conn) query(r *intention.Request) intention.Query {
	return intention.Query{From: c.service.Peer, To: c.own, Port: c.service.Port, Request: r}
}

// decide returns the decision about the connection, or about a request on it.
func (c *conn) decide(s *state, r *intention.Request, now time.Time) intention.Decision {
	if c.plain != nil {
		return c.decidePlain(s, now)
	}
	if !s.hasIdentity(now) || s.name != c.own {
		return refusal(reasonNoIdentity)
	}
	if peer := c.peer.Load(); peer != nil {
		if err := s.creds.stillTrusts(peer); err != nil {
			return refusal(err.Error())
		}
		if s.revokes(peer, now) {
			return refusal(reasonRevokedSVID)
		}
		if grace := c.p.cfg.Limits.PeerGrace; grace > 0 && now.Sub(peer.until) >= grace {
			return refusal(reasonPeerEnded)
		}
	}
	if c.service.Outbound {
		return intention.Decision{Verdict: intention.Allowed} // the destination decides
	}
	if !s.hasRules(now) {
		return refusal(reasonNoRules)
	}
	return s.rules.Decide(c.query(r), now)
}

// shadow returns the decision with the shadow rules, or the zero value if there are none.
func (c *conn) shadow(s *state, r *intention.Request, now time.Time) intention.Decision {
	if c.outside() != nil {
		return c.shadowOutside(s, now)
	}
	if c.service.Outbound || c.plain != nil || s.rules == nil || !s.rules.HasShadow() || !s.hasRules(now) {
		return intention.Decision{}
	}
	return s.rules.Shadow(c.query(r), now)
}

// admit decides a new connection and, unless it is denied, enters it in the table. The caller must then call finish.
func (p *Proxy) admit(c *conn) (d, shadow intention.Decision) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s, now, out := p.state.Load(), p.cfg.Now(), c.service.Outbound
	d, shadow = c.decide(s, nil, now), c.shadow(s, nil, now)
	switch limits := &p.cfg.Limits; {
	case d.Verdict == intention.Denied:
		return d, shadow
	case p.life.Err() != nil:
		return refusal(reasonStopping), intention.Decision{}
	case p.open[out] >= limits.Connections, !out && p.bySource[c.service.Peer] >= limits.PerSource,
		!p.memory.charge(c, connectionMemory):
		return refusal(reasonLimit), intention.Decision{}
	}
	c.parsed = d.Verdict == intention.PerRequest || c.route.xfcc || c.route.http && c.plain == nil
	c.observed = !c.parsed && shadow.Verdict == intention.PerRequest
	c.sockets = append(make([]*socket, 0, 2), c.client)
	p.conns[c] = struct{}{}
	p.countOpen(c, 1)
	c.watchPeer(now)
	return d, shadow
}

// countOpen needs p.mu.
func (p *Proxy) countOpen(c *conn, delta int) {
	c.row.add(func(s *ServiceStats) { s.Open += int64(delta) })
	p.open[c.service.Outbound] += delta
	if c.service.Outbound {
		p.outbound.Add(delta)
		return
	}
	p.inbound.Add(delta)
	if p.bySource[c.service.Peer] += delta; p.bySource[c.service.Peer] == 0 {
		delete(p.bySource, c.service.Peer)
	}
}

func (p *Proxy) openConns() []*conn {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Keys(p.conns))
}

// review decides the connection and its requests again, and closes what is no longer allowed.
func (c *conn) review(s *state, now time.Time) {
	d := c.decide(s, nil, now)
	if d.Verdict == intention.PerRequest && !c.parsed {
		d = c.decide(s, &intention.Request{}, now) // names the HTTP deny, if there is one
		d.Verdict, d.Reason = intention.Denied, reasonNeedsHTTP
	}
	if d.Verdict == intention.Denied {
		c.cut(d)
		return
	}
	c.watchPeer(now)
	if !c.parsed {
		return
	}
	c.mu.Lock()
	exchanges := slices.Collect(maps.Keys(c.exchanges))
	c.mu.Unlock()
	for _, x := range exchanges {
		if d := c.decide(s, &x.request, now); d.Verdict != intention.Allowed {
			x.cut(d)
		}
	}
}

// watchPeer arranges a review for the end of Limits.PeerGrace, or for outside.nextExpiry. Each review
// does so anew, as the clock may have been set.
func (c *conn) watchPeer(now time.Time) {
	peer, grace, outside := c.peer.Load(), c.p.cfg.Limits.PeerGrace, c.outside()
	if outside == nil && (peer == nil || grace == 0) {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	var end time.Time
	if outside != nil {
		end = outside.nextExpiry(now) // under the lock, so that an older answer's time cannot replace a newer one's
	} else {
		end = peer.until.Add(grace)
	}
	switch left := end.Sub(now); {
	case c.closed, end.IsZero():
	case c.grace == nil:
		c.grace = time.AfterFunc(left, c.reviewNow)
	default:
		c.grace.Reset(left)
	}
}

func (c *conn) reviewNow() { c.review(c.p.state.Load(), c.p.cfg.Now()) }

// takeSockets marks the connection as closed. Only its first caller gets the sockets.
func (c *conn) takeSockets() []*socket {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.idle != nil {
		c.idle.Stop()
	}
	if c.grace != nil {
		c.grace.Stop()
	}
	all := c.sockets
	c.closed, c.sockets = true, nil
	return all
}

func (c *conn) isClosed() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.closed
}

// abort resets all sockets, which ends the goroutines that serve them.
func (c *conn) abort() {
	for _, s := range c.takeSockets() {
		s.reset()
	}
}

// cut aborts the connection and records why.
func (c *conn) cut(d intention.Decision) {
	all := c.takeSockets()
	if all == nil {
		return
	}
	c.record(identity.TrafficCut, nil, d, intention.Decision{})
	for _, s := range all {
		s.reset()
	}
	go c.logDenial("closed an open connection", d) // a log that is stuck must not hold up the next cut
}

// finish closes what is still open, cleanly or not, and takes the connection out of the table.
func (c *conn) finish(clean bool) {
	all := c.takeSockets()
	for _, s := range all {
		if clean {
			s.Close()
		} else {
			s.reset()
		}
	}
	if o := c.outside(); o != nil {
		o.stopWatch()
	}
	c.p.mu.Lock()
	defer c.p.mu.Unlock()
	delete(c.p.conns, c)
	c.p.memory.release(c)
	c.p.countOpen(c, -1)
}

// release is finish, but leaves the client's socket to the caller. It returns false if that was reset already.
func (c *conn) release(clean bool) bool {
	open := c.forget(c.client)
	c.finish(clean)
	return open
}

// halfClosed aborts the connection after a whole HalfCloseTimeout in which nobody has set moved. Without it a program
// that ignores the end of its input would keep the connections of callers that are long gone.
func (c *conn) halfClosed(moved *atomic.Bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed || c.idle != nil {
		return
	}
	moved.Store(false)
	c.idle = time.AfterFunc(c.p.cfg.Limits.HalfCloseTimeout, func() {
		if !moved.Swap(false) {
			c.row.add(func(s *ServiceStats) { s.Limited++ })
			c.abort()
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		if !c.closed {
			c.idle.Reset(c.p.cfg.Limits.HalfCloseTimeout)
		}
	})
}

// dial opens a socket that ends with the connection.
func (c *conn) dial(ctx context.Context, target string) (*socket, error) {
	return c.dialWithin(ctx, target, c.p.cfg.Limits.DialTimeout)
}

func (c *conn) dialWithin(ctx context.Context, target string, timeout time.Duration) (*socket, error) {
	s := c.predial.claim(target)
	if s == nil {
		var err error
		if s, err = c.newSocket(ctx, target, timeout); err != nil {
			return nil, err
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		s.reset()
		return nil, net.ErrClosed
	}
	c.sockets = append(c.sockets, s)
	return s, nil
}

// newSocket connects to the target. The socket belongs to the caller.
func (c *conn) newSocket(ctx context.Context, target string, timeout time.Duration) (*socket, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	dial := func() (net.Conn, error) {
		if m := c.p.cfg.Mesh; c.route.captured && m.DialProgram != nil {
			program, _ := netip.ParseAddrPort(target) // serveCaptured has printed it
			return m.DialProgram(ctx, addrPort(c.client.RemoteAddr()).Addr(), program)
		}
		if m := c.p.cfg.Mesh; c.outside() != nil && m.dial != nil {
			return m.dial(ctx, target)
		}
		var d net.Dialer
		if source := c.route.source; source.IsValid() {
			d.LocalAddr = &net.TCPAddr{IP: source.AsSlice(), Zone: source.Zone()}
			d.Control = sockopt.BindWithoutPort
		} else if c.intoMesh {
			// A permissive pod takes a silent connection for plaintext, so it should not see this one before its
			// ClientHello is ready.
			d.Control = sockopt.AckWithFirstData
		}
		return d.DialContext(ctx, "tcp", target)
	}
	nc, err := dial()
	for outOfFiles(err) && c.p.pending.evict() {
		nc, err = dial()
	}
	if err != nil {
		return nil, err
	}
	return c.p.sockets.wrap(nc)
}

// forget reports whether a socket of dial still belonged to the connection. If so, the caller must end it.
func (c *conn) forget(s *socket) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	i := slices.Index(c.sockets, s)
	if i >= 0 {
		c.sockets = slices.Delete(c.sockets, i, i+1)
	}
	return i >= 0
}
