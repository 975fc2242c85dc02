package gateway

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/netip"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
)

const (
	lookupTimeout = 5 * time.Second
	dialTimeout   = 3 * time.Second
	maxTargets    = 3 // that one connection tries
	// After one direction has ended, the other has halfClosed. After one has failed, the other has lastWords.
	halfClosed = time.Hour
	lastWords  = 5 * time.Second
)

var errNoAnswer = errors.New("the service discovery lookup got no answer")

// conn is one client, from its arrival to its end.
type conn struct {
	g        *Gateway
	client   *net.TCPConn
	origin   netip.Addr
	arrived  time.Time
	ctx      context.Context // its end resets the sockets that are still open
	end      context.CancelFunc
	admitted bool // under g.mu
}

// own resets the socket when the connection ends. The caller must defer the result.
func (c *conn) own(s *net.TCPConn) (release func()) {
	reset := func() {
		_ = s.SetLinger(0)
		s.Close()
	}
	stop := context.AfterFunc(c.ctx, reset)
	return func() {
		stop()
		reset()
	}
}

// fail ends the connection. Only the first cause is counted and logged.
func (c *conn) fail(count *uint64, message string, attrs ...any) {
	c.g.mu.Lock()
	first := c.ctx.Err() == nil
	if first {
		*count++
	}
	c.g.remove(c)
	c.g.mu.Unlock()
	if first {
		c.g.warn(message, append([]any{"address", c.client.RemoteAddr().String()}, attrs...)...)
	}
}

func (c *conn) unreachable(name string, err error) {
	c.fail(&c.g.stats.TargetFailures, "cannot reach an exported Service", "server_name", name,
		"error", printable(err), "hint", "check that its pods and their proxies are ready")
}

func printable(err error) string { return identity.Printable(fmt.Sprintf("%.400s", err)) }

func (c *conn) serve() {
	g := c.g
	defer c.own(c.client)()
	defer func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.remove(c)
	}()
	name, hello, ok := c.readHello()
	if !ok {
		return
	}
	addresses := c.lookUp(name)
	if addresses == nil {
		return
	}
	if !g.admit(c) {
		c.fail(&g.stats.Limited, "refused a connection: too many connections",
			"hint", "raise --max-connections, or run more gateways")
		return
	}
	defer g.cfg.Watch(name, func() { go c.review(name) })()
	c.review(name) // the export may have been withdrawn before the watch began
	server, err := c.dial(addresses)
	if err == nil {
		defer c.own(server)()
		err = c.greet(server, hello)
	}
	if err != nil {
		c.unreachable(name, err)
		return
	}
	defer time.AfterFunc(provenAfter, func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.young.remove(c)
	}).Stop()
	c.tunnel(server)
}

func (c *conn) readHello() (name string, hello []byte, ok bool) {
	_ = c.client.SetReadDeadline(time.Now().Add(c.g.patience))
	name, hello, _ = mesh.ReadHello(c.client)
	_ = c.client.SetReadDeadline(time.Time{})
	// A client that sends nothing is a load balancer's probe.
	if _, _, ok = mesh.ParseGatewayName(name); !ok && len(hello) > 0 {
		c.fail(&c.g.stats.BadHellos, "refused a connection: the client did not send the TLS server name of an "+
			"exported Service",
			"hint", "a pod must call the gateway through an imported Service. On a machine, add the option "+
				"mesh=SERVICE.NAMESPACE:PORT to the proxy's --outbound route")
	}
	return name, hello, ok
}

// route returns at least one address, or an error. That wraps errNoAnswer or ErrPaused, or the name is not exported.
func (c *conn) route(name string) ([]string, error) {
	ctx, cancel := context.WithTimeout(c.ctx, lookupTimeout)
	defer cancel()
	addresses, err := c.g.cfg.Route(ctx, name)
	switch {
	case err != nil && (ctx.Err() != nil || errors.Is(err, context.DeadlineExceeded)):
		return nil, fmt.Errorf("%w: %w", errNoAnswer, err)
	case err == nil && len(addresses) == 0:
		return nil, ErrPaused
	}
	return addresses, err
}

// lookUp returns nil if it has ended the connection.
func (c *conn) lookUp(name string) []string {
	g := c.g
	g.mu.Lock()
	end, ok := g.lookups.begin(c.origin, name, time.Now())
	g.mu.Unlock()
	if !ok {
		c.fail(&g.stats.Limited, "refused a connection: the client's address has requested too many Services that "+
			"are not exported")
		return nil
	}
	addresses, err := c.route(name)
	g.mu.Lock()
	end(err == nil || errors.Is(err, ErrPaused))
	g.mu.Unlock()
	switch {
	case err == nil:
		return addresses
	case errors.Is(err, errNoAnswer):
		c.fail(&g.stats.LookupFailures, "refused a connection: the service discovery lookup got no answer",
			"server_name", name,
			"error", printable(err), "hint", "check that the node's agent runs and reaches a member")
	case errors.Is(err, ErrPaused):
		c.unreachable(name, err)
	default:
		c.fail(&g.stats.NotExported, "refused a connection: the Service is not exported, or cannot be called",
			"server_name", name, "error", printable(err))
	}
	return nil
}

// review closes the connection if its export is withdrawn. Without an answer, the last one still counts.
func (c *conn) review(name string) {
	if _, err := c.route(name); err != nil && !errors.Is(err, errNoAnswer) && !errors.Is(err, ErrPaused) {
		c.fail(&c.g.stats.Cut, "closed an open connection: the Service is no longer exported", "server_name", name,
			"error", printable(err))
	}
}

func (c *conn) dial(addresses []string) (_ *net.TCPConn, err error) {
	dialer, first := net.Dialer{Timeout: dialTimeout}, rand.IntN(len(addresses))
	for i := range min(len(addresses), maxTargets) {
		var server net.Conn
		if server, err = dialer.DialContext(c.ctx, "tcp", addresses[(first+i)%len(addresses)]); err == nil {
			return server.(*net.TCPConn), nil
		}
	}
	return nil, err
}

// greet sends what was read of the ClientHello in one piece, so that a permissive proxy finds its server name at once.
func (c *conn) greet(server *net.TCPConn, hello []byte) error {
	_ = server.SetDeadline(time.Now().Add(c.g.patience))
	_, err := server.Write(hello)
	return err
}

// tunnel copies each direction until its own end. A failure may reach the other side as an end of the TCP stream,
// which the proxies tell from a clean end because it lacks TLS's close_notify.
func (c *conn) tunnel(server *net.TCPConn) {
	c.g.mu.Lock()
	c.g.stats.Connections++
	c.g.mu.Unlock()
	ended := make(chan error, 2)
	pass := func(to, from *net.TCPConn) {
		_, err := io.Copy(to, from)
		_ = to.CloseWrite()
		ended <- err
	}
	go pass(server, c.client)
	go func() {
		if err := c.passFirstByte(server); err != nil {
			c.fail(&c.g.stats.TargetFailures, "an exported Service did not answer in TLS",
				"target", server.RemoteAddr().String(), "error", printable(err), "hint", "see its proxy's log")
			ended <- err
			return
		}
		pass(c.client, server)
	}()
	left, err := halfClosed, <-ended
	if err != nil {
		left = lastWords
	}
	defer time.AfterFunc(left, c.end).Stop()
	if <-ended == nil && c.ctx.Err() == nil {
		server.Close()
		c.client.Close()
	}
}

// passFirstByte keeps a program's own words from a stranger, should an address have passed to a pod without a proxy.
func (c *conn) passFirstByte(server *net.TCPConn) error {
	const alertRecord, handshakeRecord = 21, 22
	var first [1]byte
	_, err := io.ReadFull(server, first[:])
	if err == nil && first[0] != alertRecord && first[0] != handshakeRecord {
		err = errors.New("the destination's response does not start with a TLS record, so that pod may have no mesh " +
			"proxy")
	}
	if err != nil {
		return err
	}
	_ = server.SetDeadline(time.Time{})
	_, _ = c.client.Write(first[:]) // the copy meets a failure again
	return nil
}
