package rpc

import (
	"container/list"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/origins"
	"countersign.io/countersign/internal/task/retry"
)

// ALPN is the protocol name of HTTP/2, and so of gRPC.
const ALPN = "h2"

// ListenConfig configures the one TLS port.
type ListenConfig struct {
	TCP net.Listener
	TLS *tls.Config // must verify a client certificate, if one is presented
	// HandshakeTimeout is how long a handshake may take; 0: 10 s.
	HandshakeTimeout time.Duration
	// MaxStrangers bounds the connections of strangers; 0: 1024. That many may be silent, and that many may be served.
	// Beyond that the oldest is evicted, so that stalled connections cannot keep others out. Four times as many may
	// wait for their turn, because a refused client comes back, which costs more than letting it wait.
	MaxStrangers int
	// ServedFor is how long after its turn a stranger is evicted only for members and admins; 0: 5 s. When thousands
	// return at once, each would otherwise evict one that is nearly done. It does not protect an address with many
	// connections.
	ServedFor time.Duration
	// MaxPerAddress is how many strangers may come from one address (one /64 for IPv6); 0: 64.
	MaxPerAddress int
	// Origins raises the per-address limits of shared addresses, and is told when one is reached. It may be nil.
	Origins *origins.Policy
	// MaxPerAgent is how many connections one agent, or one admin, may have; 0: 16.
	MaxPerAgent int
	// Downstream reports whether an ID is that of a downstream cluster, whose connections last like an agent's; nil:
	// none is.
	Downstream func(spiffeid.ID) bool
	// Admin reports whether an ID has an admin role; nil: none has. Other workloads that connect as admins stay
	// strangers, and their calls are refused.
	Admin func(spiffeid.ID) bool
	// Session is Admin for a person, whose role depends on the certificate and not on the ID; nil: none has a role.
	Session func(Caller) bool
	// Starting reports whether the member is still starting, and so could only refuse an agent; nil: never. It must not
	// block. Meanwhile only a few agents and guests get a handshake.
	Starting func() bool
	// Distrusted is told the address of a caller that wanted to attest, but has rejected the member's certificate. It
	// may be nil, and must not block.
	Distrusted func(netip.Addr)
	Log        *slog.Logger
}

// Listener completes each TLS handshake and then routes the connection by its protocol and caller. Run accepts
// connections; the net.Listeners deliver them.
type Listener struct {
	cfg                                       ListenConfig
	agents, guests, admins, candidates, peers *queue
	crowds                                    *lineLimit // an agent over its limit comes again at once
	turns                                     *turns
	tls                                       *tls.Config
	issuer                                    atomic.Pointer[x509.Certificate] // see parseIssuer

	mu       sync.Mutex
	silent   *list.List // of *stranger, the oldest first, that have said nothing yet
	line     *list.List // the same, while they wait for a turn; these are never evicted
	served   *list.List // the same, since their turn came
	perAddr  map[netip.Addr]int
	perAgent map[spiffeid.ID]int
}

// lineShare times MaxStrangers connections may wait for their turn.
const lineShare = 4

// An address that has over greedy times as many strangers as a newcomer's address loses the protection of ServedFor.
const greedy = 4

// stranger is a connection that has not proved to be an agent's or a member's.
type stranger struct {
	tcp     net.Conn
	addr    netip.Addr
	in      *list.List    // Listener.silent, line or served; guarded by Listener.mu, as all that follows
	element *list.Element // in it; nil when out
	since   time.Time     // in served
}

// conn is a connection with its handshake done.
type conn struct {
	net.Conn
	caller Caller
	forget func() // stops counting it against the limits; idempotent
}

func (c *conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if p := c.caller.probation; p != nil && !p.mayRead(n) {
		return 0, errLongAttestation
	}
	return n, err
}

// PeerID returns the SPIFFE ID that the other end proved; zero for a guest.
func (c *conn) PeerID() spiffeid.ID { return c.caller.ID }

func (c *conn) Close() error {
	c.forget()
	return c.Conn.Close()
}

// NewListener checks the configuration and takes over the TCP listener.
func NewListener(cfg ListenConfig) (*Listener, error) {
	if cfg.TCP == nil || cfg.TLS == nil || cfg.Log == nil {
		return nil, errors.New("creating the TLS listener: TCP, TLS and Log must be set. This is a bug in the " +
			"calling program")
	}
	if cfg.HandshakeTimeout <= 0 {
		cfg.HandshakeTimeout = 10 * time.Second
	}
	if cfg.MaxStrangers <= 0 {
		cfg.MaxStrangers = 1024
	}
	if cfg.ServedFor <= 0 {
		cfg.ServedFor = 5 * time.Second
	}
	if cfg.MaxPerAddress <= 0 {
		cfg.MaxPerAddress = 64
	}
	if cfg.MaxPerAgent <= 0 {
		cfg.MaxPerAgent = 16
	}
	l := &Listener{
		cfg: cfg, silent: list.New(), line: list.New(), served: list.New(),
		perAddr: map[netip.Addr]int{}, perAgent: map[spiffeid.ID]int{}, crowds: newLineLimit(), turns: newTurns(),
	}
	l.tls = l.turns.configure(cfg.TLS, cfg.Starting)
	for _, q := range []**queue{&l.agents, &l.guests, &l.admins, &l.candidates, &l.peers} {
		*q = newQueue(cfg.TCP.Addr())
	}
	return l, nil
}

// Agents gives the gRPC connections of agents, and of those that attest with api.ALPNAttest.
func (l *Listener) Agents() net.Listener { return l.agents }

// Guests gives the gRPC connections of everybody else.
func (l *Listener) Guests() net.Listener { return l.guests }

// Admins gives the api.ALPNAdmin connections of the callers that ListenConfig.Admin accepts.
func (l *Listener) Admins() net.Listener { return l.admins }

// Candidates gives the api.ALPNAdmin connections of all other workloads. They get as little memory and time as guests.
func (l *Listener) Candidates() net.Listener { return l.candidates }

// Raft gives the connections of other members with ALPN api.ALPNRaft.
func (l *Listener) Raft() net.Listener { return l.peers }

// Addr is the port's address.
func (l *Listener) Addr() net.Addr { return l.cfg.TCP.Addr() }

// Counts returns how many strangers are being served, and how many agents and admins have a connection.
func (l *Listener) Counts() (strangers, known int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.served.Len(), len(l.perAgent)
}

// Run accepts until ctx ends, then closes the port and the connections that nobody has taken.
func (l *Listener) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(ctx, func() { l.close() })
	defer stop()
	defer l.close()
	delay := 5 * time.Millisecond
	for {
		tcp, err := l.cfg.TCP.Accept()
		if err != nil {
			if ctx.Err() != nil {
				return nil
			}
			if errors.Is(err, net.ErrClosed) {
				return err
			}
			// The process is probably out of file descriptors: give open connections time to end.
			l.cfg.Log.Error("cannot accept connections", "error", err)
			retry.Sleep(ctx, delay)
			delay = min(2*delay, time.Second)
			continue
		}
		delay = 5 * time.Millisecond
		if s := l.admit(tcp); s != nil {
			wg.Go(func() { l.handshake(ctx, s) })
		}
	}
}

func (l *Listener) close() {
	l.cfg.TCP.Close()
	for _, q := range []*queue{l.agents, l.guests, l.admins, l.candidates, l.peers} {
		q.Close()
	}
}

// admit counts a new connection, and evicts the oldest silent one if necessary. It returns nil if the address has too
// many and none of them is idle.
func (l *Listener) admit(tcp net.Conn) *stranger {
	s := &stranger{tcp: tcp, addr: identity.OriginOf(tcp.RemoteAddr())}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.perAddr[s.addr] >= l.cfg.MaxPerAddress*l.cfg.Origins.Factor(s.addr) {
		l.cfg.Origins.Reached(origins.Connections, s.addr)
		idle := l.oldestIdle(s.addr)
		if idle == nil {
			tcp.Close()
			return nil
		}
		l.evict(idle)
	}
	if l.silent.Len() >= l.cfg.MaxStrangers {
		l.evict(l.silent.Front().Value.(*stranger))
	}
	l.perAddr[s.addr]++
	s.in, s.element = l.silent, l.silent.PushBack(s)
	return s
}

// oldestIdle returns a connection from addr that was served for longer than ServedFor or has sent no ClientHello, or
// nil. Behind a load balancer, such connections must not lock out the other clients. The caller holds mu.
func (l *Listener) oldestIdle(addr netip.Addr) *stranger {
	oldest := func(in *list.List) *stranger {
		for e := in.Front(); e != nil; e = e.Next() {
			if s := e.Value.(*stranger); s.addr == addr {
				return s
			}
		}
		return nil
	}
	if s := oldest(l.served); s != nil && time.Since(s.since) >= l.cfg.ServedFor {
		return s
	}
	return oldest(l.silent)
}

// evict closes a connection to make room for another. The caller holds mu.
func (l *Listener) evict(s *stranger) {
	l.forgetLocked(s)
	l.cfg.Log.Debug("closed an older connection because there are too many unauthenticated connections",
		"address", s.addr)
	s.tcp.Close()
}

func (l *Listener) forget(s *stranger) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.forgetLocked(s)
}

var errCrowd = errors.New("too many new connections. Try again")

// queue puts a stranger in line for its turn.
func (l *Listener) queue(s *stranger) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.line.Len() >= lineShare*l.cfg.MaxStrangers {
		return errCrowd
	}
	l.move(s, l.line)
	return nil
}

// serve counts a stranger whose turn has come. If first is set, it may evict another in spite of ServedFor.
func (l *Listener) serve(s *stranger, first bool) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if s.element == nil { // it was evicted during its first message, so it must not evict another
		return errLeft
	}
	// A member that stops keeps its port open for Raft. Nobody would take this connection after its handshake.
	if !first && l.agents.closed() && l.guests.closed() {
		s.tcp.Close() // or the client would report TLS's alert for an internal error
		return net.ErrClosed
	}
	if l.served.Len() >= l.cfg.MaxStrangers {
		gives := l.served.Front().Value.(*stranger)
		if time.Since(gives.since) < l.cfg.ServedFor {
			gives = l.greediest()
			if !first && l.perAddr[gives.addr] <= greedy*l.perAddr[s.addr] {
				return errCrowd
			}
		}
		l.evict(gives)
	}
	l.move(s, l.served)
	return nil
}

// greediest returns the oldest served connection of the address with the most strangers. Without it, a few machines
// that open connections and stall would keep everybody else out. The caller holds mu.
func (l *Listener) greediest() *stranger {
	var most *stranger
	for e := l.served.Front(); e != nil; e = e.Next() {
		if s := e.Value.(*stranger); most == nil || l.perAddr[s.addr] > l.perAddr[most.addr] {
			most = s
		}
	}
	return most
}

// move is called with mu held.
func (l *Listener) move(s *stranger, to *list.List) {
	if s.element == nil {
		return
	}
	s.in.Remove(s.element)
	s.in, s.element, s.since = to, to.PushBack(s), time.Now()
}

func (l *Listener) forgetLocked(s *stranger) {
	if s.element == nil {
		return
	}
	s.in.Remove(s.element)
	s.element = nil
	if l.perAddr[s.addr]--; l.perAddr[s.addr] <= 0 {
		delete(l.perAddr, s.addr)
	}
}

// handshake completes TLS and routes the connection, or closes it.
func (l *Listener) handshake(ctx context.Context, s *stranger) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	limit := time.AfterFunc(l.cfg.HandshakeTimeout, cancel)
	defer limit.Stop()
	its := &turn{Conn: s.tcp, of: l.turns,
		queued: func() error { limit.Reset(maxWait); return l.queue(s) },
		begun:  func(first bool) error { limit.Reset(l.cfg.HandshakeTimeout); return l.serve(s, first) },
	}
	tc := tls.Server(its, l.tls)
	c := &conn{Conn: tc, forget: func() { l.forget(s) }}
	from := remoteIP(s.tcp)
	err := tc.HandshakeContext(ctx)
	if its.finish(); err != nil {
		l.cfg.Log.Debug("TLS handshake failed", "address", from, "error", err)
		l.noteDistrust(tc, err)
		if len(tc.ConnectionState().PeerCertificates) > 0 {
			drain(s.tcp)
		}
		c.Close()
		return
	}
	st := tc.ConnectionState()
	if st.NegotiatedProtocol == api.ALPNAttest {
		l.putOnProbation(ctx, c, from, st.PeerCertificates)
		return
	}
	if c.caller, err = tlsCaller(st.PeerCertificates, from); err != nil {
		l.cfg.Log.Debug("rejected a client certificate", "address", from, "error", err)
		c.Close()
		return
	}
	to := l.route(st.NegotiatedProtocol, c.caller)
	if to == nil {
		l.cfg.Log.Debug("rejected a connection because this caller may not use its ALPN protocol",
			"address", from, "alpn", st.NegotiatedProtocol, "caller", c.caller.Kind)
		c.Close()
		return
	}
	if to == l.admins || to == l.candidates {
		c.caller.Kind = Remote
	}
	if to != l.guests && to != l.candidates {
		c.forget() // no stranger any more
	} else {
		c.caller.Proven = c.forget
	}
	if to == l.agents || to == l.admins {
		if c.forget = l.enlist(c.caller); c.forget == nil {
			tc.Close()
			return
		}
	}
	if !to.put(ctx, c) {
		c.Close()
	}
}

// drain lets a client read the alert that rejects its certificate. In TLS 1.3 that client has already sent its first
// request. Closing with unread data would reset the connection, and Windows then discards what it has received.
func drain(c net.Conn) {
	const maxTime, maxBytes = time.Second, 64 << 10
	tcp, ok := c.(*net.TCPConn)
	if ok && tcp.CloseWrite() == nil && tcp.SetReadDeadline(time.Now().Add(maxTime)) == nil {
		_, _ = io.CopyN(io.Discard, tcp, maxBytes) // the caller closes the connection however this ends
	}
}

// noteDistrust looks for the TLS alert of an agent. A timeout or a lost connection says nothing about its trust.
func (l *Listener) noteDistrust(tc *tls.Conn, err error) {
	alert, ok := errors.AsType[*net.OpError](err)
	if !ok || alert.Op != "remote error" || l.cfg.Distrusted == nil {
		return
	}

	from, ok := tc.RemoteAddr().(*net.TCPAddr)
	if ok && tc.ConnectionState().NegotiatedProtocol == api.ALPNAttest {
		l.cfg.Distrusted(from.AddrPort().Addr())
	}
}

// remoteIP returns the whole address of a connection's other end, which people need to find the machine. The limits
// count its identity.Origin instead.
func remoteIP(c net.Conn) netip.Addr {
	from, _ := netip.ParseAddrPort(c.RemoteAddr().String()) // the zero address, unless it is a connection over IP
	return from.Addr().Unmap().WithZone("")
}

// enlist counts the connection of an agent or an admin until forget is called. It returns nil if that one has too many.
func (l *Listener) enlist(c Caller) (forget func()) {
	id := c.ID
	l.mu.Lock()
	room := l.perAgent[id] < l.cfg.MaxPerAgent
	if room {
		l.perAgent[id]++
	}
	l.mu.Unlock()
	if !room {
		if leftOut, ok := l.crowds.allow(time.Now()); ok {
			l.cfg.Log.Warn("too many connections from one agent or admin",
				"caller", id, "address", c.Addr, "left_out_before", leftOut)
		}
		return nil
	}
	return sync.OnceFunc(func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.perAgent[id]--; l.perAgent[id] <= 0 {
			delete(l.perAgent, id)
		}
	})
}

func (l *Listener) route(alpn string, c Caller) *queue {
	k := c.Kind
	switch {
	case alpn == ALPN && k == Agent, alpn == api.ALPNMember && k == Member,
		alpn == ALPN && k == Workload && l.cfg.Downstream != nil && l.cfg.Downstream(c.ID):
		return l.agents
	case alpn == ALPN:
		return l.guests
	case alpn == api.ALPNAdmin && k == Workload && l.cfg.Admin != nil && l.cfg.Admin(c.ID),
		alpn == api.ALPNAdmin && identity.IsPerson(c.ID) && l.cfg.Session != nil && l.cfg.Session(c):
		return l.admins
	case alpn == api.ALPNAdmin && k == Workload:
		return l.candidates
	case alpn == api.ALPNRaft && k == Member:
		return l.peers
	}
	return nil
}

// queue is a net.Listener that delivers the connections passed to put.
type queue struct {
	addr net.Addr
	ch   chan *conn
	done chan struct{}
	once sync.Once
}

func newQueue(addr net.Addr) *queue {
	return &queue{addr: addr, ch: make(chan *conn), done: make(chan struct{})}
}

func (q *queue) put(ctx context.Context, c *conn) bool {
	select {
	case q.ch <- c:
		return true
	case <-q.done:
	case <-ctx.Done():
	}
	return false
}

func (q *queue) closed() bool { return retry.Closed(q.done) }

// Accept waits for the next connection.
func (q *queue) Accept() (net.Conn, error) {
	select {
	case c := <-q.ch:
		return c, nil
	case <-q.done:
		return nil, net.ErrClosed
	}
}

// Close ends Accept. The port itself is closed by Run.
func (q *queue) Close() error {
	q.once.Do(func() { close(q.done) })
	return nil
}

// Addr is the port's address.
func (q *queue) Addr() net.Addr { return q.addr }
