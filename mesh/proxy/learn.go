package proxy

import (
	"context"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
)

// This file learns the host names of calls to the outside while egress is not restricted.

// mayHaveHost reports whether a name could ever allow the connection. If not, its record keeps the address.
func (c *conn) mayHaveHost() bool {
	o := c.outside()
	return !c.plain.named && o.answer.Load().Kind == KindOutside && o.to.Port() != dnsPort && !isReserved(o.to.Addr())
}

// passAndLearnHost connects the program to the address that it dialled. Either side may speak first, and only the
// record waits for the name.
func (c *conn) passAndLearnHost() {
	needsHost := c.needsHost()
	if needsHost { // A name that is known now keeps the connection open if egress is restricted in the next moment.
		c.findHostWithin(0)
	}

	s := c.p.state.Load() // The record describes the call by the mode in which it began.
	d, _ := c.p.admit(c)
	if d.Verdict == intention.Denied {
		c.refuse(d)
		return
	}

	server := c.connectOutside()
	c.p.outbound.Go(func() {
		name := ""
		if server != nil {
			t, peer := &tunnel{conn: c}, counted{server, c.row}
			go t.run(c.client, peer, nil)
			name = c.overhearServerName(peer)
			go t.run(peer, c.client, nil)
		}

		if needsHost {
			c.learnListedHost(name)
		} else if name != "" {
			c.outside().host.Store(&host{name: name})
		}
		c.record(identity.TrafficConnection, nil, d, c.shadow(s, nil, c.p.cfg.Now()))
	})
}

// overhearServerName is readServerName, but sends every byte on as soon as it arrives. A socket remembers its failures,
// so the tunnel meets them again afterwards.
func (c *conn) overhearServerName(server stream) string {
	defer context.AfterFunc(c.p.life, c.client.reset)()
	_ = c.client.SetReadDeadline(time.Now().Add(c.p.cfg.Limits.DialTimeout))
	text, _, _ := mesh.ReadHello(&overheard{from: c.client, to: server}) // After an error, there is no name.
	_ = c.client.SetReadDeadline(time.Time{})

	name, _ := mesh.ParseHostName(text)
	return name
}

// overheard reads a copy of what one stream sends to another. Unlike io.TeeReader, it does not split the data at the
// size of the reader's buffer, because some firewalls expect a ClientHello in one piece.
type overheard struct {
	from, to stream
	unread   []byte
	err      error
}

func (o *overheard) Read(p []byte) (int, error) {
	for len(o.unread) == 0 {
		if o.err != nil {
			return 0, o.err
		}
		var b *buffer
		if b, o.err = o.from.next(); b == nil {
			continue
		}
		if _, err := o.to.Write(b.data); err != nil {
			o.err = err
		}
		o.unread = append(o.unread, b.data[:min(len(b.data), mesh.MaxHello)]...)
		b.release()
	}

	n := copy(p, o.unread)
	o.unread = o.unread[n:]
	return n, nil
}

// learnListedHost notes what restricted egress would make of a connection with this server name, which may be empty.
func (c *conn) learnListedHost(name string) {
	o := c.outside()
	switch {
	case o.host.Load() != nil, c.findHost(): // An exact name has the address, whatever the server name is.
	case c.p.hosts.Lists(name, o.to.Port()):
		targets, _ := c.hostTargets(name)
		here := len(targets) > 0 && targets[0].outside().to == o.to
		o.host.Store(&host{name: name, hasAddress: here, elsewhere: len(targets) > 0 && !here})
	case !c.findHostAgain() && name != "":
		o.host.Store(&host{name: name})
	}

	// The call did not wait for a member to confirm that the address is no node's, but its record depends on that.
	if _, err := c.p.ask(o.to, nil, c.p.cfg.Limits.DialTimeout); err == nil {
		c.askAgain()
	}
}
