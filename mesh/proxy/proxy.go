// Package proxy is the data plane beside an unmodified program. An inbound listener accepts mutual TLS, decides by the
// caller's SPIFFE ID and forwards in plain. An outbound listener accepts plain connections and forwards them by mutual
// TLS to one name.
//
// The package does not know where identities and rules come from. Its user pushes them in (SetIdentity, SetRules,
// SetRevoked, SetRevocations) and takes the counts out (TakeTraffic, Stats). All methods are safe for concurrent use.
//
// A connection starts in inbound.go or outbound.go and is admitted in conn.go. Then tunnel.go copies its bytes, or
// http1.go and http2.go relay its messages and have exchange.go decide each request. Only a clean end reaches the other
// side as an end of file. A refusal, a cut, a failure and the death of the process all reach it as a reset.
//
// The captured listeners of the mesh (mesh.go) learn each connection's destination from the kernel (original.go).
// Inbound, plain.go tells plaintext from the mesh's TLS. Outbound, dialled.go asks the directory, and outside.go
// decides about what stays plain. predial.go reaches the destination while the program's connect still waits. hosts.go
// finds the DNS name of a destination outside the cluster.
package proxy

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/hostnames"
)

// Proxy serves the listeners of one identity.
type Proxy struct {
	cfg     Config
	sockets *sockets
	alarm   *alarm
	pending pending
	traffic traffic
	rows    rows
	memory  memoryBudget

	dials    dials
	balancer balancer

	keyExchanges []tls.CurveID // nil: Go's default, which is post-quantum

	// For captured listeners.
	predials      predials
	hosts         *hostnames.Resolver
	sourceLookups atomic.Int32
	unnamed       unnamed
	starting      context.Context // see Mesh.StartGrace
	started       context.CancelFunc

	draining context.Context // ends when parsed connections should take no more requests
	drain    context.CancelFunc

	life context.Context // ends with Close
	end  context.CancelFunc
	// These count the accept loops, and each connection from its accept to its end.
	inbound, outbound sync.WaitGroup

	changing sync.Mutex // orders changes of state and their reviews; taken before mu
	state    atomic.Pointer[state]

	mu       sync.Mutex // taken before a conn's mu
	conns    map[*conn]struct{}
	open     map[bool]int   // by Service.Outbound
	bySource map[string]int // inbound
}

// New validates the configuration and starts nothing. The proxy refuses connections until it has an identity, and
// inbound ones until it has rules too. COUNTERSIGN_POST_QUANTUM=false in the environment turns the post-quantum key
// exchange off.
func New(cfg Config) (*Proxy, error) {
	if err := cfg.check(); err != nil {
		return nil, err
	}
	cfg.Limits = cfg.Limits.withDefaults()
	cfg.Log = cmp.Or(cfg.Log, slog.New(slog.DiscardHandler))
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	if cfg.lookup == nil {
		cfg.lookup = net.DefaultResolver.LookupNetIP
	}
	p := &Proxy{cfg: cfg, conns: map[*conn]struct{}{}, open: map[bool]int{}, bySource: map[string]int{}}
	var err error
	if p.keyExchanges, err = mesh.KeyExchanges(os.Getenv(mesh.PostQuantumVariable)); err != nil {
		return nil, err
	}
	if p.sockets, err = newSockets(); err != nil {
		return nil, err
	}
	if p.alarm, err = newAlarm(); err != nil {
		p.sockets.close()
		return nil, err
	}
	p.memory.limit, p.memory.bySource = cfg.Limits.Memory, map[string]int64{}
	p.traffic.wake = make(chan struct{}, 1)
	p.life, p.end = context.WithCancel(context.Background())
	p.starting, p.started = context.WithCancel(p.life)
	p.draining, p.drain = context.WithCancel(context.Background())
	if m := cfg.Mesh; m != nil {
		p.hosts = hostnames.NewResolver(p.life, m.Pod.OutsideHosts, m.lookup)
	}
	p.state.Store(&state{})
	return p, nil
}

// Run serves until ctx ends, and then drains. Rules hold during the drain, so keep pushing them until Run returns.
// Call TakeTraffic once more afterwards. Run can be called once.
func (p *Proxy) Run(ctx context.Context) error {
	inbound, outbound := p.cfg.listeners()
	failed := make(chan error, len(inbound)+len(outbound))
	for i := range p.cfg.Inbound {
		in := &p.cfg.Inbound[i]
		r := in.route()
		p.inbound.Go(func() { failed <- p.accept(in.Listener, func(s *socket) { p.startInbound(r, s) }) })
	}
	for i := range p.cfg.Outbound {
		out := &p.cfg.Outbound[i]
		p.outbound.Go(func() { failed <- p.accept(out.Listener, func(s *socket) { p.startOutbound(out, s) }) })
	}
	if m := p.cfg.Mesh; m != nil {
		defer time.AfterFunc(m.StartGrace, p.started).Stop()
		for _, l := range m.Inbound {
			p.inbound.Go(func() { failed <- p.accept(l, p.startCaptured) })
		}
		for _, l := range m.Outbound {
			p.outbound.Go(func() { failed <- p.accept(l, p.startDialled) })
		}
	}
	var background sync.WaitGroup
	background.Go(func() {
		for p.alarm.wait() {
			p.change(func(*state) {})
		}
	})
	background.Go(p.reportHourly)

	var err error
	select {
	case <-ctx.Done():
	case <-p.life.Done():
	case err = <-failed:
	}
	limit := time.AfterFunc(p.cfg.Limits.Drain, p.Close)
	defer limit.Stop()
	closeAll(inbound)
	p.drain()
	p.inbound.Wait()
	// Until here the program may have needed new outbound connections to answer its last callers.
	closeAll(outbound)
	p.outbound.Wait()
	p.Close()
	background.Wait()
	p.unnamed.close()
	return err
}

// Close closes the listeners and resets all connections, which ends Run and its drain. It also releases a proxy that
// never ran.
func (p *Proxy) Close() {
	p.end()
	inbound, outbound := p.cfg.listeners()
	closeAll(inbound)
	closeAll(outbound)
	for p.pending.evict() {
	}
	for _, c := range p.openConns() {
		c.abort()
	}
	p.alarm.close()
	p.sockets.close()
}

func closeAll(listeners []net.Listener) {
	for _, l := range listeners {
		l.Close()
	}
}

// accept hands each connection to start, which must not block. It outlasts every error but a closed listener.
func (p *Proxy) accept(l net.Listener, start func(*socket)) error {
	var pause time.Duration
	var logged throttle
	for {
		c, err := l.Accept()
		var s *socket
		if err == nil {
			s, err = p.sockets.wrap(c)
		}
		switch {
		case err == nil:
			pause = 0
			start(s)
			runtime.Gosched() // a flood of new connections must not hold up those that are under way
			continue
		case p.life.Err() != nil:
			return nil
		case errors.Is(err, net.ErrClosed):
			return fmt.Errorf("accepting on %s: %w", l.Addr(), err)
		}
		p.countAcceptFailure(l)
		logged.warn(p.cfg.Log, "cannot accept a connection", "listener", l.Addr().String(), "error", err,
			"hint", "each connection takes two file descriptors. Check ulimit -n")
		if outOfFiles(err) && p.pending.evict() {
			continue
		}
		pause = min(max(2*pause, 5*time.Millisecond), 250*time.Millisecond)
		select {
		case <-time.After(pause):
		case <-p.life.Done():
		}
	}
}
