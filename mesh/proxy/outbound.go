package proxy

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"strings"
	"syscall"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/mesh/intention"
)

// maxDials bounds the handshakes that run to one address at a time. A burst of the program's connections then waits
// here, and does not overrun the destination's Limits.Handshakes.
const maxDials = 256

// destination says where an outbound connection goes and whom it must reach.
type destination struct {
	target     string
	ids        []string // any of them
	serverName string   // empty: host
	host       string   // of a route, as it was given
	protocol   Protocol
	call       *importCall
	fixed      bool // a route names it, and not the directory
	hasNext    bool // the route has another address, so a failure here is not yet that of the call
}

func (to destination) names() string { return fmt.Sprintf("%.400s", strings.Join(to.ids, " or ")) }

func (p *Proxy) startOutbound(out *Outbound, s *socket) {
	host, _, _ := net.SplitHostPort(out.Target)
	to := destination{
		target: out.Target, ids: []string{out.ID.String()}, serverName: out.ServerName, host: host,
		protocol: out.Protocol, fixed: true,
	}
	p.outbound.Go(func() { p.serveOutbound(to, s) })
}

func (p *Proxy) serveOutbound(to destination, s *socket) {
	c := &conn{
		p: p, client: s, own: p.state.Load().name, intoMesh: to.serverName != "",
		service: Service{Outbound: true, Peer: to.ids[0], Port: portOf(to.target)},
	}
	c.row = p.rows.of(c.service)
	d, shadow := p.admit(c)
	c.record(identity.TrafficConnection, nil, d, shadow)
	if d.Verdict == intention.Denied {
		s.reset()
		c.logDenial("refused a connection", d)
		return
	}

	route := to.target + "," + to.ids[0]
	if c.reachRoute(to) {
		p.tried(route, "")
		return
	}
	if c.routeFailure != "" {
		p.tried(route, c.routeFailure)
	}
	c.finish(false)
}

// reachRoute tries the addresses of a route until one proves the destination's name, and reports whether a tunnel has
// started. None of the program's data is read before that, and nothing is tried after it, so no byte is sent twice.
// A destination denies a call only after the handshake, so a denial is final.
func (c *conn) reachRoute(to destination) bool {
	targets, err := c.p.addressesOf(to)
	if err != nil {
		c.destinationFailed(to, err)
		return false
	}

	secondTry := c.intoMesh
	for len(targets) > 0 {
		to.target, targets = targets[0], targets[1:]
		to.hasNext = len(targets) > 0
		address := netip.MustParseAddrPort(to.target)
		slots, _ := c.p.dials.join(address, c.p.cfg.Limits.Connections) // admit has applied the limit
		server, reached := c.connect(to, slots)
		c.p.dials.leave(address)
		if c.isClosed() {
			return false // this proxy has ended the connection, which says nothing about the address
		}

		c.p.balancer.note(to.target, server != nil)
		if server != nil {
			c.startTunnel(to, server)
			return true
		}
		if reached && secondTry {
			// A route into the mesh gets a second try, as a pod's call does. Another pod may take it, or the
			// ClientHello came after a greeting.
			targets, secondTry = append(targets, to.target), false
		}
	}
	return false
}

// addressesOf returns the addresses of a route's target, in the order in which to try them.
//
// IPv6 addresses come after those of IPv4. They usually belong to the same machines, and a firewall that drops them
// would otherwise cost a share of the connections a timeout.
func (p *Proxy) addressesOf(to destination) ([]string, error) {
	if literal, err := netip.ParseAddrPort(to.target); err == nil {
		return []string{literal.String()}, nil
	}

	ctx, cancel := context.WithTimeout(p.life, p.cfg.Limits.DialTimeout)
	defer cancel()
	ips, err := p.cfg.lookup(ctx, "ip", to.host)
	if err != nil {
		return nil, err
	}

	var v4, v6 []string
	for _, ip := range ips {
		if address := netip.AddrPortFrom(ip.Unmap(), portOf(to.target)); address.Addr().Is4() {
			v4 = append(v4, address.String())
		} else {
			v6 = append(v6, address.String())
		}
	}
	return p.balancer.order(v4, v6), nil
}

func (c *conn) startTunnel(to destination, server *secure) {
	// A review during the handshake did not know the peer yet.
	c.reviewNow()
	to.call.connected()
	t := &tunnel{conn: c, peerEnded: func(err error) {
		to.call.ended(server.heard, err)
		c.explainEnd(to, server.heard, err)
	}}
	t.start(server, c.client)
}

// connect returns a connection whose server has proven the destination's name. Otherwise it logs why and returns nil,
// and whether it came as far as the handshake.
func (c *conn) connect(to destination, dials chan struct{}) (_ *secure, reached bool) {
	limits := &c.p.cfg.Limits
	ctx, cancel := context.WithTimeout(c.p.life, limits.HandshakeTimeout+limits.DialTimeout)
	defer cancel()
	select {
	case dials <- struct{}{}:
		defer func() { <-dials }()
	case <-ctx.Done(): // the dial reports it
	}
	s, err := c.dial(ctx, to.target)
	if err != nil {
		to.call.dialFailed()
		c.destinationFailed(to, err)
		return nil, false
	}
	creds := c.p.state.Load().creds
	if creds == nil {
		return nil, false // the review has logged it
	}
	server, err := handshake(s, tls.Client, creds.clientConfig(c.p, to), limits.HandshakeTimeout)
	if err == nil {
		err = c.identify(server)
	}
	if err != nil {
		to.call.handshakeFailed(err)
		c.routeFailure = causeOf(err, selfreport.RouteHandshake)
		c.countCallFailure(to, to.handshakeFailure(err), err)
		c.row.add(func(s *ServiceStats) { s.HandshakeFailures++ })
		c.logOutbound("could not verify the destination's identity", to, err,
			to.handshakeHint(err)+c.p.largeHelloHint(err))
		if c.forget(s) {
			s.reset()
		}
		return nil, true
	}
	server.row = c.row
	return server, true
}

const notFederatedHint = "this workload has no bundle of the peer's trust domain. If that domain is a partner, " +
	imports.HowToFederate

const meshOptionHint = "To call a pod in the mesh, add the option mesh to the route, or mesh=SERVICE.NAMESPACE:PORT " +
	"if the address is a gateway"

// turnedAway reports whether a handshake has failed as it does when an inbound proxy refuses before the handshake. That
// proxy does not learn who has called, so only the caller can report the call.
func (to destination) turnedAway(err error) bool {
	return to.serverName == "" && errors.Is(err, syscall.ECONNRESET)
}

// handshakeHint says what to check after a failed handshake.
func (to destination) handshakeHint(err error) string {
	_, plaintext := errors.AsType[tls.RecordHeaderError](err)
	switch {
	case errors.Is(err, errRevokedSVID):
		return "the real service replaces a revoked SVID at once. If this continues, someone is using a copy of " +
			"the SVID at that address"
	case errors.Is(err, errNotFederated):
		return notFederatedHint
	case to.turnedAway(err):
		return "an inbound proxy resets connections while it is not ready, or while its program is down. See the log " +
			"of the destination's proxy. " + meshOptionHint
	case to.serverName == "":
		return "check that this address is the inbound proxy for the expected SPIFFE ID, and that the proxy is " +
			"ready. " + meshOptionHint
	case to.fixed && plaintext:
		return "the destination answered in plaintext. Check that all pods behind this address are in the mesh, " +
			"and that any load balancer forwards TCP unchanged. If the server speaks first, as MySQL does, call it " +
			"through the gateway or make its namespace strict"
	case to.fixed && to.serverName == mesh.ServerName:
		return "check that this address leads to a pod in the mesh that has the expected SPIFFE ID. If the address " +
			"is a gateway, change the route's option mesh to mesh=SERVICE.NAMESPACE:PORT"
	case to.fixed:
		return "check that the Service and port in the route's option mesh are exported, and that the Service's " +
			"pods have the expected SPIFFE ID. See the gateway's log"
	case to.serverName == mesh.ServerName:
		return "the address may now belong to another pod, or that pod's proxy is not ready. To check, run: " +
			"`countersign mesh status`"
	}
	return "check the SPIFFE IDs of the imported Service, and that the other cluster exports this port. See " +
		"the log of that cluster's gateway"
}

// largeHelloHint returns sentences to add to handshakeHint if the network may have dropped the ClientHello.
func (p *Proxy) largeHelloHint(err error) string {
	if p.keyExchanges != nil || !errors.Is(err, os.ErrDeadlineExceeded) {
		return ""
	}
	return ". If every handshake times out, a firewall may be dropping the large ClientHello of the post-quantum key " +
		"exchange. To turn that key exchange off, see docs/reference/cryptography.md#post-quantum-key-exchange"
}

func (c *conn) destinationFailed(to destination, err error) {
	c.row.add(func(s *ServiceStats) { s.TargetFailures++ })
	c.countCallFailure(to, identity.FailedUnreachable, err)
	c.routeFailure = causeOf(err, selfreport.RouteUnreachable)
	hint := "check the address, and that the destination's proxy is running"
	if to.serverName == mesh.ServerName && !to.fixed {
		hint = "check that the destination's proxy is running, and that its program listens on the pod's address, " +
			"not only on localhost"
	}
	c.logOutbound("cannot reach the destination", to, err, hint)
}

// explainEnd logs why reading from the destination has ended. In TLS 1.3 a client finishes its handshake before the
// server looks at it, so a refusal shows only here.
func (c *conn) explainEnd(to destination, heard bool, err error) {
	if err == nil || errors.Is(err, io.EOF) || errors.Is(err, net.ErrClosed) {
		return
	}
	explain := fmt.Sprintf("See the log of the destination's proxy, or run: `countersign intention explain --from %s "+
		"--to %s --port PORT_OF_ITS_PROGRAM`", c.own, c.peer.Load().id)
	if heard {
		c.logOutbound("the destination aborted a connection", to, err,
			"an intention changed, or the destination's program or proxy stopped. "+explain)
		return
	}
	c.row.add(func(s *ServiceStats) { s.TargetFailures++ })
	hint := "no intention allows the connection, or the destination's program is down. " + explain
	if alert, ok := errors.AsType[*net.OpError](err); ok && alert.Op == "remote error" {
		c.countCallFailure(to, identity.FailedRejected, err)
		hint = "the destination does not accept this proxy's SVID. Check that it federates with this trust domain, " +
			"and that both clocks are correct"
	}
	c.logOutbound("the destination refused the connection", to, err, hint)
}

func (c *conn) logOutbound(message string, to destination, err error, hint string) {
	c.row.log.warn(c.p.cfg.Log, message, "to", to.names(), "target", to.target, "error", printable(err),
		"hint", hint)
}
