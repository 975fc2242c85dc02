// Package simnet is an in-memory network for tests on virtual time (testing/synctest). Its connections behave like TCP:
// bytes arrive in order or not at all, and each connection is delayed independently of the others.
package simnet

import (
	"context"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

// Network connects hosts by name. It is safe for concurrent use.
type Network struct {
	mu      sync.Mutex // guards the hosts and connections too; never held while waiting
	rand    *rand.Rand
	latency time.Duration
	hosts   map[string]*Host
	conns   []*conn // the ends that are not closed
	rules   []*Rule
	dialed  int
}

// Rule is a fault of the packets from one host to another.
type Rule struct {
	From, To string // empty: every other host, also those that come later
	// Drop loses all packets. Connections survive, and each retransmits at its own time afterwards.
	Drop bool
	// Reject refuses new connections, as a firewall does.
	Reject bool
	// Delay is the most that a write is delayed.
	Delay time.Duration
}

func (r *Rule) covers(from, to string) bool {
	return from != to && (r.From == from || r.From == "") && (r.To == to || r.To == "")
}

// New returns a network on which a write takes once to twice the latency.
func New(seed uint64, latency time.Duration) *Network {
	return &Network{rand: rand.New(rand.NewPCG(seed, 1)), latency: latency, hosts: map[string]*Host{}}
}

func (n *Network) upTo(d time.Duration) time.Duration {
	return time.Duration(n.rand.Int64N(int64(d) + 1))
}

// between returns the sum of the rules for one direction.
func (n *Network) between(from, to string) (sum Rule) {
	for _, r := range n.rules {
		if r.covers(from, to) {
			sum.Drop, sum.Reject, sum.Delay = sum.Drop || r.Drop, sum.Reject || r.Reject, sum.Delay+r.Delay
		}
	}
	return sum
}

// Add applies a rule until remove is called.
func (n *Network) Add(r Rule) (remove func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.rules = append(n.rules, &r)
	began := time.Now()
	return func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.rules = slices.DeleteFunc(n.rules, func(other *Rule) bool { return other == &r })
		for _, c := range n.conns {
			if r.Drop && r.covers(c.peer.host.name, c.host.name) && len(c.incoming) > 0 {
				c.heldUntil = time.Now().Add(n.upTo(min(time.Since(began), time.Second)))
				c.wake.Notify()
			}
		}
	}
}

// Direction selects connections of a host by who has made them.
type Direction int

// The directions.
const (
	Outgoing Direction = 1 << iota
	Incoming
	Both = Outgoing | Incoming
)

// Reset aborts each connection of a host with a probability.
func (n *Network) Reset(host string, d Direction, probability float64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, c := range n.conns {
		if c.belongsTo(host, d) && n.rand.Float64() < probability {
			c.abort()
			c.peer.abort()
		}
	}
}

// Hold stops each connection of a host, with a probability, for a random time up to limit.
func (n *Network) Hold(host string, d Direction, probability float64, limit time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, c := range n.conns {
		if (c.belongsTo(host, d) || c.peer.belongsTo(host, d)) && n.rand.Float64() < probability {
			c.heldUntil = time.Now().Add(n.upTo(limit))
		}
	}
}

// Host is one run of a process on the network. It is a net.Listener, for its port 0.
type Host struct {
	net.Listener
	net   *Network
	name  string
	ports map[int]*port // those that listen

	dead   bool
	silent bool // it lost its power, so nothing tells the others
}

// Listen starts a host in place of any earlier one with the name, which is also its address. If the name is an IP
// address, the host's connections have TCP addresses.
func (n *Network) Listen(name string) *Host {
	h := &Host{net: n, name: name, ports: map[int]*port{}}
	h.Listener = h.ListenPort(0)
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hosts[name] = h
	return h
}

// Kill ends the host's connections. After a loss of power, the other ends learn that only when they write to the host's
// next run.
func (h *Host) Kill(powerLoss bool) {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	h.dead, h.silent = true, powerLoss
	for _, c := range h.net.conns {
		if c.host == h {
			if !powerLoss {
				c.send(nil)
			}
			c.abort()
		}
	}
}

// ListenPort opens a further port.
func (h *Host) ListenPort(number int) net.Listener {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	h.ports[number] = &port{host: h, number: number, accepted: make(chan net.Conn, 128), closed: make(chan struct{})}
	return h.ports[number]
}

func (h *Host) address(port int) net.Addr {
	if ip := net.ParseIP(h.name); ip != nil {
		return &net.TCPAddr{IP: ip, Port: port}
	}
	return &net.UnixAddr{Net: "simnet", Name: h.name}
}

type port struct {
	host     *Host
	number   int
	accepted chan net.Conn
	closed   chan struct{}
}

func (p *port) Accept() (net.Conn, error) {
	select {
	case c := <-p.accepted:
		return c, nil
	case <-p.closed:
		return nil, net.ErrClosed
	}
}

func (p *port) Close() error {
	p.host.net.mu.Lock()
	defer p.host.net.mu.Unlock()
	if p.host.ports[p.number] == p {
		delete(p.host.ports, p.number)
		close(p.closed)
	}
	return nil
}

func (p *port) Addr() net.Addr { return p.host.address(p.number) }

// Dial connects to port 0 of the named host.
func (h *Host) Dial(ctx context.Context, name string) (net.Conn, error) {
	return h.DialPort(ctx, name, 0)
}

// DialPort connects to a port of the named host. Like TCP, it repeats a handshake that gets no answer.
func (h *Host) DialPort(ctx context.Context, name string, port int) (net.Conn, error) {
	for pause := 2 * h.net.latency; retry.Sleep(ctx, pause); pause = time.Second {
		if c, err := h.handshake(name, port); err != nil {
			return nil, err
		} else if c != nil {
			return c, nil
		}
	}
	return nil, ctx.Err()
}

// handshake returns neither a connection nor an error if there is no answer.
func (h *Host) handshake(name string, number int) (*conn, error) {
	n := h.net
	n.mu.Lock()
	defer n.mu.Unlock()
	to, there, back := n.hosts[name], n.between(h.name, name), n.between(name, h.name)
	if h.dead || there.Drop || back.Drop || to == nil || to.silent {
		return nil, nil
	}
	port := to.ports[number]
	switch {
	case there.Reject || to.dead || port == nil:
		return nil, syscall.ECONNREFUSED
	case len(port.accepted) == cap(port.accepted):
		return nil, nil
	}
	n.dialed++
	near, far := newConn(h, firstEphemeral+n.dialed%firstEphemeral, Outgoing), newConn(to, number, Incoming)
	near.peer, far.peer = far, near
	n.conns = append(n.conns, near, far)
	port.accepted <- far
	return near, nil
}

const firstEphemeral = 1 << 15
