package proxy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity/selfreport"
)

// Config describes a proxy. Run closes the listeners. They must be TCP or Unix stream listeners of package net.
type Config struct {
	Inbound  []Inbound
	Outbound []Outbound
	Mesh     *Mesh // nil: no captured listeners
	Limits   Limits
	Log      *slog.Logger     // nil: no log
	Now      func() time.Time // nil: time.Now; for certificates, rules and records

	// Tried, if it is set, is told how each attempt to reach a route's target or to resolve a listed host has ended.
	// The cause is empty after a success. Package selfreport says what the name is. It must not block.
	Tried func(name string, cause selfreport.Cause)

	// Tests replace DNS for the targets of Outbound.
	lookup func(ctx context.Context, network, host string) ([]netip.Addr, error)
}

// Inbound accepts mutual TLS, decides, and forwards to the program in plain.
type Inbound struct {
	Listener net.Listener
	Target   string // the program's host:port; rules see this port
	Protocol Protocol
	// XFCC tells the program the caller's name in X-Forwarded-Client-Cert. Every connection must then carry HTTP.
	XFCC bool
	// ProxyProtocol starts each connection to the program with a PROXY v2 header. Its TLV of type TLVSPIFFEID holds
	// the caller's name.
	ProxyProtocol bool
	// Source is the local address from which the program is called, for a program that trusts 127.0.0.1. Zero: the
	// system chooses.
	Source netip.Addr
}

// Outbound accepts plain connections and forwards them by mutual TLS to one name. It spreads them over the
// addresses of Target's host.
type Outbound struct {
	Listener net.Listener
	Target   string      // host:port of the destination's inbound proxy, or of any server with an SVID
	ID       spiffeid.ID // the name that the destination must prove
	// Protocol is what the program speaks. ProtocolHTTP1 and ProtocolHTTP2 are offered by ALPN, which a gRPC server
	// with its own TLS demands. With the others nothing is offered.
	Protocol Protocol
	// ServerName is the TLS server name that a pod or gateway of the mesh expects. Empty: the host of Target.
	ServerName string
}

// Protocol says what the program behind an inbound listener speaks. It selects the answer to a TLS client's ALPN
// offer and nothing else: the proxy never translates, so the program gets the protocol that the client speaks.
type Protocol string

// The protocols.
const (
	// ProtocolAuto selects HTTP/1.1 if the client offers it, as curl does. Otherwise it selects h2, which is all
	// that gRPC offers, or else the first offer.
	ProtocolAuto  Protocol = ""
	ProtocolTCP   Protocol = "tcp"   // no answer
	ProtocolHTTP1 Protocol = "http1" // HTTP/1.1 only
	ProtocolHTTP2 Protocol = "http2" // HTTP/2 without TLS (h2c), and HTTP/1.1 for clients that offer nothing else
)

// ParseProtocol reads auto, tcp, http1 or http2.
func ParseProtocol(s string) (Protocol, error) {
	switch p := Protocol(s); p {
	case "auto":
		return ProtocolAuto, nil
	case ProtocolAuto, ProtocolTCP, ProtocolHTTP1, ProtocolHTTP2:
		return p, nil
	}
	return "", fmt.Errorf("protocol %.20q must be auto, tcp, http1 or http2", s)
}

// offer returns the ALPN offer of an outbound connection.
func (p Protocol) offer() []string {
	switch p {
	case ProtocolHTTP1:
		return []string{"http/1.1"}
	case ProtocolHTTP2:
		return []string{"h2"}
	}
	return nil
}

// Limits bounds what callers can use. A zero field takes its value from DefaultLimits.
type Limits struct {
	// Connections is the number of open connections in each direction. Each takes two file descriptors.
	Connections int
	// PerSource is the number of inbound connections of one SPIFFE ID. Its default is three quarters of Connections.
	// All plaintext clients of the mesh count as one source.
	PerSource int
	// Handshakes is the number of inbound connections that have not proven a name yet. They do not count as
	// Connections. One more closes the oldest of the address that has the most.
	Handshakes       int
	HandshakeTimeout time.Duration
	DialTimeout      time.Duration
	HeaderTimeout    time.Duration // for the head of a request, where HTTP is parsed
	HeaderBytes      int           // of the head of a request, where HTTP is parsed
	// HalfCloseTimeout ends a connection that one side has closed and on which the other has sent nothing since.
	HalfCloseTimeout time.Duration
	// PeerGrace is how long a connection may outlast the SVID that its peer showed. It also ends the connections of
	// peers that have renewed theirs, because TLS 1.3 cannot show a new one. Zero: no limit.
	PeerGrace time.Duration
	// Drain is how long Run lets open connections finish after its context has ended. Negative: not at all.
	Drain time.Duration
	// Memory is how many bytes open connections and HTTP/2 streams may occupy, by an estimate that leaves out data in
	// transit. One direction gets at most seven eighths of it, and one SPIFFE ID three quarters. Zero: no limit.
	Memory int64
}

// DefaultLimits returns the limits of a zero Limits.
func DefaultLimits() Limits { return Limits{}.withDefaults() }

func (l Limits) withDefaults() Limits {
	l.Connections = cmp.Or(l.Connections, 16384)
	l.PerSource = cmp.Or(l.PerSource, l.Connections-l.Connections/4)
	l.Handshakes = cmp.Or(l.Handshakes, 1024)
	l.HandshakeTimeout = cmp.Or(l.HandshakeTimeout, 10*time.Second)
	l.DialTimeout = cmp.Or(l.DialTimeout, 5*time.Second)
	l.HeaderTimeout = cmp.Or(l.HeaderTimeout, 10*time.Second)
	l.HeaderBytes = cmp.Or(l.HeaderBytes, 64<<10)
	l.HalfCloseTimeout = cmp.Or(l.HalfCloseTimeout, time.Hour)
	l.Drain = cmp.Or(l.Drain, 20*time.Second)
	return l
}

func (c *Config) check() error {
	var faults []error
	bad := func(format string, args ...any) { faults = append(faults, fmt.Errorf(format, args...)) }
	checkRoute := func(direction string, l net.Listener, target string) {
		if portOf(target) == 0 {
			bad("%s target %q must have the form host:port, such as 127.0.0.1:8080", direction, target)
		}
		if l == nil {
			bad("%s target %q has no listener", direction, target)
		} else if l.Addr().String() == target {
			bad("%s target %q is the listener itself. Use two different ports", direction, target)
		}
	}
	for _, in := range c.Inbound {
		checkRoute("inbound", in.Listener, in.Target)
		if _, err := ParseProtocol(string(in.Protocol)); err != nil {
			bad("inbound target %q: %w", in.Target, err)
		}
	}
	for _, out := range c.Outbound {
		checkRoute("outbound", out.Listener, out.Target)
		if _, err := ParseProtocol(string(out.Protocol)); err != nil {
			bad("outbound target %q: %w", out.Target, err)
		}
		if out.ID.Path() == "" {
			bad("outbound target %q needs the SPIFFE ID that the server must present, such as spiffe://example.org/db",
				out.Target)
		}
	}
	if m := c.Mesh; m != nil && (m.Pod == nil || m.Directory == nil) {
		bad("the proxy's configuration must set both Mesh.Pod and Mesh.Directory. This is a bug in the calling program")
	} else if m != nil && slices.Contains(slices.Concat(m.Inbound, m.Outbound), nil) {
		bad("a listener of the mesh is nil")
	}
	if l := c.Limits; min(l.Connections, l.PerSource, l.Handshakes, l.HeaderBytes) < 0 || l.Memory < 0 ||
		min(l.HandshakeTimeout, l.DialTimeout, l.HeaderTimeout, l.HalfCloseTimeout, l.PeerGrace) < 0 {
		bad("a limit or timeout is negative in the proxy's configuration. Omit it to use the default")
	}
	return errors.Join(faults...)
}

// listeners returns the fixed and the captured listeners.
func (c *Config) listeners() (inbound, outbound []net.Listener) {
	for _, in := range c.Inbound {
		inbound = append(inbound, in.Listener)
	}
	for _, out := range c.Outbound {
		outbound = append(outbound, out.Listener)
	}
	if c.Mesh != nil {
		return append(inbound, c.Mesh.Inbound...), append(outbound, c.Mesh.Outbound...)
	}
	return inbound, outbound
}

// portOf returns the port of host:port, or 0.
func portOf(address string) uint16 {
	_, text, _ := net.SplitHostPort(address)
	port, err := strconv.ParseUint(text, 10, 16)
	if err != nil {
		return 0
	}
	return uint16(port)
}
