// Package gateway passes the mesh's connections from other clusters on by their TLS server name. It holds no key and
// cannot tell who calls: the destination's proxy authenticates the caller and applies the rules. So every client is a
// stranger here, and limits.go keeps one from locking the others out.
package gateway

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"log/slog"
	"net"
	"sync"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

const logEvery = 10 * time.Second

// ErrPaused means that an export stands, but that its pods cannot be called just now. Open connections stay.
var ErrPaused = errors.New("the exported Service is not accepting new connections")

// Config describes a gateway.
type Config struct {
	Listener net.Listener // TCP; Run closes it
	// Route returns the host:port addresses of an export. It MUST return a cached answer at once, and otherwise wait
	// until ctx ends. Any other error but ErrPaused means that the name is not exported.
	Route func(ctx context.Context, serverName string) (addresses []string, err error)
	// Watch calls changed after Route's answer has changed, until stop. The gateway's changed does not block.
	Watch          func(serverName string, changed func()) (stop func())
	Log            *slog.Logger  // nil: no log
	MaxConnections int           // that are passed on, each with up to six file descriptors; 0: 8192
	Drain          time.Duration // how long Run lets open connections finish; 0: 20 s; negative: not at all
}

// Stats holds the counts since the start. All but Open only grow.
type Stats struct {
	Open           int64
	Connections    uint64 // that were passed on
	BadHellos      uint64 // clients that sent no ClientHello with a gateway's server name in time
	NotExported    uint64
	LookupFailures uint64 // the directory gave no answer
	TargetFailures uint64 // no address of the export could be reached, or it did not answer in TLS
	Limited        uint64 // connections that a limit refused or closed
	Cut            uint64 // open connections whose export was withdrawn
}

// Gateway serves one listener.
type Gateway struct {
	cfg Config
	// Tests lower these.
	maxWaiting int
	patience   time.Duration // for a ClientHello, and for the answer to it

	mu      sync.Mutex
	stats   Stats
	waiting crowd // not passed on yet
	young   crowd // passed on less than provenAfter ago
	lookups lookups
	logged  map[string]time.Time // by constant message
}

// New validates the configuration and starts nothing.
func New(cfg Config) (*Gateway, error) {
	switch {
	case cfg.Listener == nil || cfg.Route == nil || cfg.Watch == nil:
		return nil, errors.New("the gateway's configuration must set Listener, Route and Watch. This is a bug in the " +
			"calling program")
	case cfg.Listener.Addr().Network() != "tcp":
		return nil, fmt.Errorf("listener %s must use TCP", cfg.Listener.Addr())
	case cfg.MaxConnections < 0:
		return nil, errors.New("the gateway's connection limit must not be negative. Omit it to use the default")
	}
	cfg.MaxConnections, cfg.Drain = cmp.Or(cfg.MaxConnections, 8192), cmp.Or(cfg.Drain, 20*time.Second)
	cfg.Log = cmp.Or(cfg.Log, slog.New(slog.DiscardHandler))
	return &Gateway{
		cfg: cfg, maxWaiting: maxWaiting, patience: 10 * time.Second, logged: map[string]time.Time{},
		lookups: lookups{seed: maphash.MakeSeed(), asking: map[string]int{}, exported: map[string]bool{}},
	}, nil
}

// Run serves until ctx ends, and then drains. A withdrawal holds during the drain. Run can be called once.
func (g *Gateway) Run(ctx context.Context) error {
	life, end := context.WithCancel(context.WithoutCancel(ctx))
	defer end()
	defer context.AfterFunc(ctx, func() { g.cfg.Listener.Close() })()
	var conns sync.WaitGroup
	err := g.accept(ctx, func(client *net.TCPConn) {
		c := g.arrive(life, client)
		conns.Go(c.serve)
	})
	g.cfg.Listener.Close()
	defer time.AfterFunc(g.cfg.Drain, end).Stop()
	conns.Wait()
	return err
}

// accept outlasts every error but a closed listener.
func (g *Gateway) accept(ctx context.Context, start func(*net.TCPConn)) error {
	backoff := retry.Backoff{Min: 5 * time.Millisecond, Max: 250 * time.Millisecond}
	for {
		c, err := g.cfg.Listener.Accept()
		if client, ok := c.(*net.TCPConn); ok {
			backoff.Reset()
			start(client)
			continue
		}
		switch {
		case err == nil:
			c.Close()
			return fmt.Errorf("unsupported connection type %T, expected TCP", c)
		case ctx.Err() != nil:
			return nil
		case errors.Is(err, net.ErrClosed):
			return fmt.Errorf("accepting on %s: %w", g.cfg.Listener.Addr(), err)
		}
		g.warn("cannot accept a connection", "error", err,
			"hint", "each connection takes up to six file descriptors. Check ulimit -n")
		backoff.Wait(ctx)
	}
}

// Stats returns the counts.
func (g *Gateway) Stats() Stats {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.stats
}

// warn logs each constant message at most once in logEvery.
func (g *Gateway) warn(message string, attrs ...any) {
	g.mu.Lock()
	due := time.Since(g.logged[message]) >= logEvery
	if due {
		g.logged[message] = time.Now()
	}
	g.mu.Unlock()
	if due {
		g.cfg.Log.Warn(message, attrs...)
	}
}
