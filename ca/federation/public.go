// Package federation exchanges bundles with other trust domains (SPIFFE Federation). It has the public HTTPS port with
// the bundle endpoint, the client that fetches a partner's bundle, and the loop that polls each partner at its refresh
// hint. It does no signing, gRPC or disk access: the caller passes functions that provide and store bundles.
package federation

import (
	"container/list"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/origins"
)

// PublicConfig configures a port that anybody may read.
type PublicConfig struct {
	TCP net.Listener
	// Certificate is asked for at each handshake.
	Certificate func(*tls.ClientHelloInfo) (*tls.Certificate, error)
	// Protocols are ALPN protocols in addition to HTTP, such as that of an ACME challenge.
	Protocols []string
	// MaxConns bounds the open connections; 0: 1024. Beyond it, the oldest is evicted. MaxPerAddress bounds those from
	// one address (one /64 for IPv6); 0: 64.
	MaxConns, MaxPerAddress int
	// Origins raises the per-address limits of shared addresses, and is told when one is reached. It may be nil.
	Origins *origins.Policy
	// API, if set, serves the port instead of documents. It must authenticate its callers and bound the bodies that it
	// reads. The port then asks for a client certificate, which it does not verify, and has room for a token. If API
	// has a method IdleTimeout() time.Duration, the port keeps idle and unused connections for that long.
	API http.Handler
	// NoClientCertificate keeps a port with an API from asking for one.
	NoClientCertificate bool
	Log                 *slog.Logger
}

// Public serves documents by HTTPS to anybody. It asks only the clients of AsPartner for a certificate, reads no
// request's body, and gives each connection little memory and little time.
type Public struct {
	cfg PublicConfig
	mux *http.ServeMux
	// apiIdle is the API's own timeout for idle connections; 0: it has none.
	apiIdle time.Duration
}

// The limits of one connection.
const (
	publicHeaderTime = 5 * time.Second
	publicTime       = 20 * time.Second
	publicIdle       = 30 * time.Second
	publicHeader     = 8 << 10
	publicStreams    = 16
)

// NewPublic checks the configuration and takes over the listener.
func NewPublic(cfg PublicConfig) (*Public, error) {
	if cfg.TCP == nil || cfg.Certificate == nil || cfg.Log == nil {
		return nil, fmt.Errorf("creating the public listener: %w: the fields TCP, Certificate and Log of "+
			"PublicConfig must be set. This is a bug in the calling program",
			identity.ErrInvalid)
	}
	if cfg.MaxConns <= 0 {
		cfg.MaxConns = 1024
	}
	if cfg.MaxPerAddress <= 0 {
		cfg.MaxPerAddress = 64
	}
	p := &Public{cfg: cfg, mux: http.NewServeMux()}
	if api, ok := cfg.API.(interface{ IdleTimeout() time.Duration }); ok {
		p.apiIdle = api.IdleTimeout()
	}
	return p, nil
}

// Handle registers a handler for a path. Call it before Run. The handler answers GET and HEAD, and must be as cheap as
// reading memory.
func (p *Public) Handle(path string, h http.Handler) { p.mux.Handle(path, h) }

// Addr is the port's address.
func (p *Public) Addr() net.Addr { return p.cfg.TCP.Addr() }

// Run serves until ctx ends.
func (p *Public) Run(ctx context.Context) error {
	conf := Intermediate()
	conf.GetCertificate = p.cfg.Certificate
	conf.NextProtos = append([]string{"h2", "http/1.1"}, p.cfg.Protocols...)
	if p.cfg.API == nil {
		askPartners(conf)
	}
	s := &http.Server{
		Handler: http.MaxBytesHandler(p.mux, 0), TLSConfig: conf,
		ReadHeaderTimeout: publicHeaderTime, ReadTimeout: publicTime, WriteTimeout: publicTime, IdleTimeout: publicIdle,
		MaxHeaderBytes: publicHeader,
		HTTP2:          &http.HTTP2Config{MaxConcurrentStreams: publicStreams},
		ErrorLog:       log.New(debugLines{p.cfg.Log}, "", 0),
	}
	if p.cfg.API != nil {
		s.Handler, s.MaxHeaderBytes = p.cfg.API, 2*identity.MaxTokenBytes
	}
	if p.cfg.API != nil && !p.cfg.NoClientCertificate {
		// A resumed session would stand for the client's certificate without proof of its key.
		conf.ClientAuth, conf.SessionTicketsDisabled = tls.RequestClientCert, true
	}
	if p.apiIdle > 0 {
		s.ReadHeaderTimeout, s.ReadTimeout, s.IdleTimeout = p.apiIdle, p.apiIdle+publicTime, p.apiIdle
	}
	stop := context.AfterFunc(ctx, func() { s.Close() })
	defer stop()
	if err := s.ServeTLS(newLimitListener(p.cfg), "", ""); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("serving the public port: %w", err)
	}
	return nil
}

// debugLines logs the messages of net/http at debug level, because anonymous clients could flood the log with them.
type debugLines struct{ log *slog.Logger }

func (d debugLines) Write(p []byte) (int, error) {
	d.log.Debug("the HTTP server on the public port reported an error", "says", strings.TrimSpace(string(p)))
	return len(p), nil
}

// limitListener bounds the open connections. All clients are anonymous, so it evicts the oldest.
type limitListener struct {
	net.Listener
	most, perAddress int
	origins          *origins.Policy

	mu   sync.Mutex
	open *list.List // of *limitedConn, the oldest first
	from map[netip.Addr]int
}

type limitedConn struct {
	net.Conn
	of      *limitListener
	addr    netip.Addr
	element *list.Element // nil once removed; guarded by limitListener.mu
}

func newLimitListener(cfg PublicConfig) *limitListener {
	return &limitListener{
		Listener: cfg.TCP, most: cfg.MaxConns, perAddress: cfg.MaxPerAddress, open: list.New(),
		from: map[netip.Addr]int{}, origins: cfg.Origins,
	}
}

// Accept evicts a connection instead of waiting for room.
func (c *limitListener) Accept() (net.Conn, error) {
	for {
		conn, err := c.Listener.Accept()
		if err != nil {
			return nil, err
		}
		g := &limitedConn{Conn: conn, of: c, addr: identity.OriginOf(conn.RemoteAddr())}
		old, ok := c.admit(g)
		if old != nil {
			old.Conn.Close()
		}
		if ok {
			return g, nil
		}
		conn.Close()
	}
}

func (c *limitListener) admit(g *limitedConn) (old *limitedConn, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if factor := c.origins.Factor(g.addr); c.from[g.addr] >= c.perAddress*factor {
		c.origins.Reached(origins.Connections, g.addr)
		// A shared address that fills the whole port loses its oldest connection below instead.
		if factor == 1 || c.open.Len() < c.most {
			return nil, false
		}
	}
	if c.open.Len() >= c.most {
		old = c.open.Front().Value.(*limitedConn)
		c.forget(old)
	}
	c.from[g.addr]++
	g.element = c.open.PushBack(g)
	return old, true
}

func (c *limitListener) forget(g *limitedConn) {
	if g.element == nil {
		return
	}
	c.open.Remove(g.element)
	g.element = nil
	if c.from[g.addr]--; c.from[g.addr] <= 0 {
		delete(c.from, g.addr)
	}
}

// Close may be called more than once.
func (g *limitedConn) Close() error {
	g.of.mu.Lock()
	g.of.forget(g)
	g.of.mu.Unlock()
	return g.Conn.Close()
}
