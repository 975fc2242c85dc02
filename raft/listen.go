package raft

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
)

// The first byte on a connection between members.
const (
	connRaft    = 'R' // hashicorp/raft's RPCs
	connForward = 'F' // requests to the leader, see frame.go
)

const (
	firstByteTimeout = 10 * time.Second
	maxConns         = 256 // accepted and open at once; a member has about five to each other member
	maxPeerConns     = 16  // of these, of one kind and from one member
)

// mux accepts the members' connections, tells them apart, and is raft's stream layer. It knows every open
// connection, so that closing it ends whatever waits on one.
type mux struct {
	n    *Node
	done chan struct{}

	exchanges exchanges

	mu     sync.Mutex
	conns  map[*trackedConn]struct{}
	warned map[string]time.Time // by member, the time of the last warning about its connections
	closed bool
}

var _ hraft.StreamLayer = (*mux)(nil)

func newMux(n *Node) *mux {
	return &mux{n: n, done: make(chan struct{}), conns: map[*trackedConn]struct{}{}, warned: map[string]time.Time{}}
}

// accept runs until the listener is closed.
func (m *mux) accept() {
	var wg sync.WaitGroup
	defer wg.Wait()
	backoff := retry.Backoff{Min: 5 * time.Millisecond, Max: time.Second}
	for {
		conn, err := m.n.cfg.Listener.Accept()
		if err != nil {
			select {
			case <-m.done:
				return
			default:
			}
			if errors.Is(err, net.ErrClosed) {
				m.n.fail(fmt.Errorf("accepting members' connections: %w", err))
				return
			}
			m.n.log.Warn("accepting a member's connection failed", "error", err)
			select {
			case <-m.done:
				return
			case <-time.After(backoff.Next()):
			}
			continue
		}
		backoff.Reset()
		tracked, err := m.track(&trackedConn{Conn: conn, peer: m.n.peer(conn), accepted: true})
		if err != nil {
			m.n.log.Warn("refusing a member's connection", "remote", conn.RemoteAddr(), "error", err)
			conn.Close()
			continue
		}
		wg.Go(func() { m.dispatch(tracked) })
	}
}

// dispatch reads the first byte and hands the connection on.
func (m *mux) dispatch(conn *trackedConn) {
	var first [1]byte
	conn.SetReadDeadline(time.Now().Add(firstByteTimeout))
	if _, err := conn.Read(first[:]); err != nil {
		conn.Close()
		return
	}
	conn.SetReadDeadline(time.Time{})
	m.setKind(conn, first[0])
	switch first[0] {
	case connRaft:
		if m.n.refusesPeer(conn.peer) {
			if m.shouldWarn(conn.peer) {
				m.n.log.Warn(
					"refusing a raft connection from a member that is not in this cluster; stop that member",
					"member", conn.peer, "remote", conn.RemoteAddr())
			}
			conn.Close()
			return
		}
		m.n.transport.serve(conn)
	case connForward:
		m.n.serve(conn)
	default:
		m.n.log.Warn("closing a connection that uses an unknown protocol; the other member may run a newer release",
			"remote", conn.RemoteAddr(), "byte", first[0])
		conn.Close()
	}
}

// dial connects to a member (any member if id is empty) and sends the kind of connection.
func (m *mux) dial(ctx context.Context, id, address string, kind byte) (*trackedConn, error) {
	conn, err := m.dialOnce(ctx, id, address, kind)
	switch {
	case err != nil && id != "":
		m.n.addresses.failed(id, address)
		return nil, fmt.Errorf("%w %s at %s: %w", errDialing, id, address, err)
	case err != nil:
		return nil, fmt.Errorf("dialing a member at %s: %w", address, err)
	}
	return conn, nil
}

func (m *mux) dialOnce(ctx context.Context, id, address string, kind byte) (*trackedConn, error) {
	conn, err := m.n.cfg.Dial(ctx, id, address)
	if err != nil {
		return nil, err
	}
	got := m.n.peer(conn)
	if id != "" && got != "" && got != id {
		conn.Close()
		return nil, fmt.Errorf("the address belongs to member %q: %w", got, errOther)
	}
	conn.SetWriteDeadline(time.Now().Add(m.n.cfg.RPCTimeout))
	if _, err := conn.Write([]byte{kind}); err != nil {
		conn.Close()
		return nil, err
	}
	conn.SetWriteDeadline(time.Time{})
	if got == "" {
		got = id
	}
	tracked, err := m.track(&trackedConn{Conn: conn, peer: got, kind: kind})
	if err != nil {
		conn.Close()
		return nil, err
	}
	return tracked, nil
}

// errDialing begins the error of a dial that failed, after which nothing was sent.
var errDialing = errors.New("dialing member")

// errOther means that a different member answered at the address.
var errOther = errors.New("connected to the wrong member")

// peer is the authenticated member at the other end of a connection, "" if that is not known.
func (n *Node) peer(conn net.Conn) string {
	if n.cfg.Peer == nil {
		return ""
	}
	if t, ok := conn.(*trackedConn); ok {
		conn = t.Conn
	}
	return n.cfg.Peer(conn)
}

// Accept implements net.Listener for raft's transport, which here only dials; see inbound.
func (m *mux) Accept() (net.Conn, error) {
	<-m.done
	return nil, net.ErrClosed
}

// Dial implements hraft.StreamLayer.
func (m *mux) Dial(address hraft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	// A dial whose packets are dropped must not delay heartbeats once the member is back.
	ctx, cancel := context.WithTimeout(m.n.ctx, min(timeout, max(time.Second, m.n.leeway.current())))
	defer cancel()
	id, at := splitTarget(address)
	conn, err := m.dial(ctx, id, at, connRaft)
	if err != nil {
		return nil, err
	}
	return m.exchanges.add(conn, id, m.n.cfg.RPCTimeout), nil
}

// Addr implements net.Listener: the address that the other members know.
func (m *mux) Addr() net.Addr { return advertised(m.n.cfg.Address) }

type advertised string

func (advertised) Network() string  { return "tcp" }
func (a advertised) String() string { return string(a) }

// Close closes the listener and every connection.
func (m *mux) Close() error {
	m.mu.Lock()
	if m.closed {
		m.mu.Unlock()
		return nil
	}
	m.closed = true
	conns := m.conns
	m.conns = nil
	m.mu.Unlock()
	close(m.done)
	err := m.n.cfg.Listener.Close()
	for c := range conns {
		c.Conn.Close()
	}
	return err
}

// track registers a connection. It refuses an accepted connection above the limit.
func (m *mux) track(t *trackedConn) (*trackedConn, error) {
	t.m, t.since, t.done = m, time.Now(), make(chan struct{})
	m.mu.Lock()
	if m.closed {
		m.mu.Unlock()
		return nil, net.ErrClosed
	}
	if t.accepted && len(m.conns) >= maxConns {
		defer m.mu.Unlock()
		return nil, fmt.Errorf("too many open connections (%d)", len(m.conns))
	}
	m.conns[t] = struct{}{}
	m.mu.Unlock()
	m.limitConns(t)
	return t, nil
}

// setKind notes what an accepted connection is for.
func (m *mux) setKind(t *trackedConn, kind byte) {
	m.mu.Lock()
	t.kind = kind
	m.mu.Unlock()
	m.limitConns(t)
}

// limitConns closes a member's oldest connection of t's kind if the member has too many. A restarted member leaves
// stale connections behind, and a member that keeps dialing then harms only itself.
func (m *mux) limitConns(t *trackedConn) {
	if !t.accepted || t.peer == "" {
		return
	}
	m.mu.Lock()
	count := 0
	var oldest *trackedConn // t is no safe start, because a concurrent call may have closed it
	for c := range m.conns {
		if c.accepted && c.peer == t.peer && c.kind == t.kind {
			count++
			if oldest == nil || c.since.Before(oldest.since) {
				oldest = c
			}
		}
	}
	if count > maxPeerConns {
		delete(m.conns, oldest) // now, so that a concurrent call does not count it
	}
	m.mu.Unlock()
	if count <= maxPeerConns {
		return
	}
	if m.shouldWarn(t.peer) {
		m.n.log.Warn("another member has too many open connections; closing the oldest",
			"member", t.peer, "limit", maxPeerConns)
	}
	oldest.Close()
}

// shouldWarn limits the rate of warnings about a member's connections, so that the member cannot fill the disk.
func (m *mux) shouldWarn(peer string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := time.Now()
	if last, ok := m.warned[peer]; ok && now.Sub(last) < 10*time.Second {
		return false
	}
	m.warned[peer] = now
	return true
}

// trackedConn is a connection that the mux knows, accepted or dialed.
type trackedConn struct {
	net.Conn
	m        *mux
	peer     string // who is at the other end, "" if that is not known
	accepted bool
	done     chan struct{} // closed when this side closes it
	once     sync.Once

	// Under the mux's lock:
	kind  byte // its first byte; 0 before that came
	since time.Time
	until time.Time // when to close it; zero for never
	leads uint64    // the highest term in which the other end said that it leads
}

// Close closes the connection and forgets it.
func (t *trackedConn) Close() error {
	t.once.Do(func() { close(t.done) })
	t.m.mu.Lock()
	delete(t.m.conns, t)
	t.m.mu.Unlock()
	return t.Conn.Close()
}

func (t *trackedConn) ended() bool { return retry.Closed(t.done) }

// recordLeaderTerm records that the peer claims to lead in the term.
func (t *trackedConn) recordLeaderTerm(term uint64) {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	t.leads = max(t.leads, term)
}
