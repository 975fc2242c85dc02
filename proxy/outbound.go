package proxy

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/intention"
)

// maxDials bounds the handshakes that one listener runs at a time. A burst of the program's connections then waits
// here, and does not overrun the destination's Limits.Handshakes.
const maxDials = 256

// destination says where an outbound connection goes and whom it must reach.
type destination struct {
	target string
	id     spiffeid.ID
}

// destinationOf is the only place that derives a destination from a listener and a connection.
func (out *Outbound) destinationOf(net.Conn) destination { return destination{out.Target, out.ID} }

func (p *Proxy) startOutbound(out *Outbound, dials chan struct{}, s *socket) {
	p.outbound.Go(func() { p.serveOutbound(out.destinationOf(s), dials, s) })
}

func (p *Proxy) serveOutbound(to destination, dials chan struct{}, s *socket) {
	c := &conn{
		p: p, client: s, own: p.state.Load().name,
		service: Service{Outbound: true, Peer: to.id.String(), Port: portOf(to.target)},
	}
	c.row = p.rows.of(c.service)
	d, shadow := p.admit(c)
	c.record(identity.TrafficConnection, nil, d, shadow)
	if d.Verdict == intention.Denied {
		s.reset()
		c.logDenial("refused a connection", d)
		return
	}
	server := c.connect(to, dials)
	if server == nil {
		c.finish(false)
		return
	}
	// A review during the handshake did not know the peer yet.
	c.reviewNow()
	t := &tunnel{conn: c, peerEnded: func(err error) { c.explainEnd(to, server.heard, err) }}
	t.start(server, s)
}

// connect returns a connection whose server has proven the destination's name. Otherwise it logs why and returns nil.
func (c *conn) connect(to destination, dials chan struct{}) *secure {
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
		c.row.add(func(s *ServiceStats) { s.TargetFailures++ })
		c.logOutbound("cannot reach the destination", to, err, "check the address, and that its proxy runs")
		return nil
	}
	creds := c.p.state.Load().creds
	if creds == nil {
		return nil // the review has logged it
	}
	server, err := handshake(s, tls.Client, creds.clientConfig(to), limits.HandshakeTimeout)
	if err == nil {
		err = c.identify(server)
	}
	if err != nil {
		c.row.add(func(s *ServiceStats) { s.HandshakeFailures++ })
		c.logOutbound("the destination did not prove its name", to, err,
			"check that this address is the inbound proxy of that name, and that it is ready")
		return nil
	}
	server.row = c.row
	return server
}

// explainEnd logs why reading from the destination has ended. In TLS 1.3 a client finishes its handshake before the
// server looks at it, so a refusal shows only here.
func (c *conn) explainEnd(to destination, heard bool, err error) {
	if err == nil || err == io.EOF || errors.Is(err, net.ErrClosed) {
		return
	}
	explain := fmt.Sprintf("see its proxy's log, or run: countersign intention explain --from %s --to %s "+
		"--port PORT_OF_ITS_PROGRAM", c.own, to.id)
	if heard {
		c.logOutbound("the destination broke off a connection", to, err,
			"a rule changed, or its program or proxy ended; "+explain)
		return
	}
	c.row.add(func(s *ServiceStats) { s.TargetFailures++ })
	hint := "no rule allows it, or its program is down; " + explain
	if alert, ok := errors.AsType[*net.OpError](err); ok && alert.Op == "remote error" {
		hint = "it does not accept this proxy's SVID: check that it federates with this trust domain, and both clocks"
	}
	c.logOutbound("the destination refused the connection", to, err, hint)
}

func (c *conn) logOutbound(message string, to destination, err error, hint string) {
	c.row.log.warn(c.p.cfg.Log, message, "to", to.id.String(), "target", to.target, "error", printable(err),
		"hint", hint)
}
