package proxy

import (
	"context"
	"maps"
	"net"
	"net/netip"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/internal/network/cloudmetadata"
	"countersign.io/countersign/internal/network/resolve"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/hostnames"
	"countersign.io/countersign/mesh/intention"
)

const (
	// findWait is shorter than the time for which a SYN is held. A slower lookup still counts before a denial.
	findWait = 250 * time.Millisecond
	// maxHostTargets bounds the addresses of a name that one connection tries.
	maxHostTargets = 8
	// httpsSilence replaces strangerSilence on httpsPort, where programs speak first, but a busy one may be late.
	httpsSilence = time.Second
	httpsPort    = 443
	// redirectWait is how long a permissive pod tries an address that its program did not choose. It outlasts one
	// lost SYN.
	redirectWait = 1500 * time.Millisecond

	noAddressHint = "check that the pod can resolve the full name. A name never allows the address of a pod, " +
		"Service or node, or a loopback, link-local or cloud metadata address. To confirm a new address, the node's " +
		"agent must reach a member"
)

// host is the DNS name of a destination outside the mesh. It is immutable. With neither flag, it is only what the
// program has claimed.
type host struct {
	name string
	// hasAddress means that the pod lists the name, and that the proxy itself has resolved it to the connection's
	// address. That holds for the life of the connection, so a change in DNS closes nothing.
	hasAddress bool
	// elsewhere means that restricted egress would have sent this connection to another address.
	elsewhere bool
}

// plainPeer names the other end of a connection without mutual TLS, for records and logs.
func (c *conn) plainPeer() string {
	if o := c.outside(); o != nil && !c.plain.named {
		if h := o.host.Load(); h != nil {
			return hostnames.Peer(h.name)
		}
	}
	return c.plain.name
}

// decideHost decides a connection that nothing but a listed name allows.
//
// Whoever controls the name's DNS records chooses the address, and the proxy's own connections are not captured. So a
// name must not lead into the cluster, to the pod's own loopback ports, or to the node's cloud credentials. Other
// private addresses must work, because managed databases have them.
func decideHost(addr netip.Addr, answer *Destination,
	rule func(OutsideService, uint16) intention.Decision) intention.Decision {
	if !answer.External || isReserved(addr) {
		return refusal(hostnames.ReasonNoAddress)
	}
	for _, port := range slices.Sorted(maps.Keys(answer.EndpointOf)) {
		for _, service := range answer.EndpointOf[port] {
			if service.Rules == nil {
				return refusal(reasonOutsideRules)
			}
			if d := rule(service, port); d.Verdict == intention.Denied && d.Rule != nil {
				return d
			}
		}
	}
	return intention.Decision{Verdict: intention.Allowed}
}

// isReserved reports whether the address is a loopback, unspecified, link-local, multicast or cloud metadata address.
func isReserved(addr netip.Addr) bool {
	return !addr.Unmap().IsGlobalUnicast() || cloudmetadata.Contains(addr)
}

func (c *conn) decideAsStrict() intention.Decision {
	return c.decideOutside(c.p.state.Load(), (*intention.Set).Decide, c.p.cfg.Now())
}

// needsHost reports whether the pod lists a name for the port, and nothing else allows or denies the connection.
func (c *conn) needsHost() bool {
	o := c.outside()
	return o != nil && o.answer.Load().Kind == KindOutside && c.p.hosts.ListsPort(o.to.Port()) &&
		c.decideAsStrict().Reason == reasonOutside
}

// matchesNoHost reports whether a connection to the outside has no name, although the pod lists names for its port.
func (c *conn) matchesNoHost() bool {
	return !c.plain.named && c.outside().host.Load() == nil && c.p.hosts.ListsPort(c.service.Port)
}

// matchesExactHost reports whether an exact name has the address, which allows it whatever the server name is.
func (c *conn) matchesExactHost() bool {
	h := c.outside().host.Load()
	return h != nil && h.hasAddress &&
		slices.Contains(c.p.cfg.Mesh.Pod.OutsideHosts, mesh.OutsideHost{Name: h.name, Port: c.service.Port})
}

// findHost reports whether the address is a recent one of an exact name, and notes that name.
func (c *conn) findHost() bool { return c.findHostWithin(findWait) }

func (c *conn) findHostWithin(wait time.Duration) bool {
	ctx, cancel := context.WithTimeout(c.p.life, wait)
	defer cancel()
	return c.outside().setResolved(c.p.hosts.Find(ctx, c.outside().to))
}

// findHostAgain is findHost with new lookups.
func (c *conn) findHostAgain() bool {
	ctx, cancel := context.WithTimeout(c.p.life, c.p.cfg.Limits.DialTimeout)
	defer cancel()
	name, err := c.p.hosts.FindAgain(ctx, c.outside().to)
	c.noteLookup(err)
	return c.outside().setResolved(name)
}

func (c *conn) noteLookup(err error) {
	if err == nil {
		c.p.tried(mesh.AnnotationOutsideHosts, "")
		return
	}

	c.p.tried(mesh.AnnotationOutsideHosts, selfreport.Hosts)
	c.row.log.warn(c.p.cfg.Log, "cannot resolve a host name", "port", c.service.Port, "error", printable(err),
		"hint", "check the pod's DNS server, and that the annotation "+mesh.AnnotationOutsideHosts+" has full names, "+
			"because search domains do not apply")
}

// setResolved notes that a listed name has the address. It returns false for an empty name.
func (o *outside) setResolved(name string) bool {
	if name != "" {
		o.host.Store(&host{name: name, hasAddress: true})
	}
	return name != ""
}

// readServerName returns the host name in the program's ClientHello, or "". It leaves the bytes in the socket.
func (c *conn) readServerName() string {
	defer context.AfterFunc(c.p.life, c.client.reset)()
	_ = c.client.SetReadDeadline(time.Now().Add(c.p.cfg.Limits.DialTimeout))
	text, read, _ := mesh.ReadHello(c.client) // after an error, there is no name
	_ = c.client.SetReadDeadline(time.Time{})
	c.client.unread(read)
	name, _ := mesh.ParseHostName(text)
	return name
}

// passByServerName serves a strict pod's connection to an address that no listed name is known to have.
func (c *conn) passByServerName() {
	o := c.outside()
	// A program that waits for a greeting, as MySQL's clients do, must not wait for the deadline of a ClientHello.
	name, spoke := "", c.client.speaksWithin(strangerSilence)
	if spoke {
		name = c.readServerName()
	}
	if !c.p.hosts.Lists(name, o.to.Port()) && c.findHostAgain() {
		c.passOutside()
		return
	}
	if !spoke {
		name = c.readServerName()
	}
	if name != "" {
		o.host.Store(&host{name: name})
	}
	if !c.p.hosts.Lists(name, o.to.Port()) {
		c.passOutside() // it denies the connection, unless the mode has just changed
		return
	}
	targets, denial := c.hostTargets(name)
	if len(targets) == 0 {
		c.refuse(denial)
		return
	}
	first := targets[0]
	d := first.decide(c.p.state.Load(), nil, c.p.cfg.Now())
	if d.Verdict == intention.Denied { // the proxy has no identity
		first.refuse(d)
		return
	}
	if !c.passToFirst(targets, outsideDialTimeout) {
		first.record(identity.TrafficConnection, nil, d, intention.Decision{})
		c.client.reset()
	}
}

// hostTargets returns a replacement of c for each address of a listed name that the pod may call, and the denial that
// applies if there is none.
//
// A program can put any name into its ClientHello. It gains nothing by that, because the address that it dialled counts
// only if the proxy's own lookup gives that address too.
func (c *conn) hostTargets(name string) (targets []*conn, denial intention.Decision) {
	dialled, wait := c.outside().to, c.p.cfg.Limits.DialTimeout
	ctx, cancel := context.WithTimeout(c.p.life, wait)
	defer cancel()
	addrs, err := c.p.hosts.Addresses(ctx, name, dialled)
	c.noteLookup(err)
	addrs = slices.DeleteFunc(addrs, isReserved) // even if a range in the other annotation covers them
	// The pod may have no route in the other IP family, so its addresses come last.
	otherFamily := func(a netip.Addr) int { return a.BitLen() ^ dialled.Addr().BitLen() }
	slices.SortStableFunc(addrs, func(a, b netip.Addr) int { return otherFamily(a) - otherFamily(b) })
	denial, start := refusal(hostnames.ReasonNoAddress), time.Now()
	for _, addr := range addrs[:min(len(addrs), maxHostTargets)] {
		to := netip.AddrPortFrom(addr, dialled.Port())
		answer, err := c.p.ask(to, nil, wait-time.Since(start))
		if err != nil || answer.Kind != KindOutside {
			continue
		}
		target := c.p.dialledConn(c.client, to, answer)
		target.plain = newOutside(to, answer)
		target.outside().setResolved(name)
		if d := target.decideAsStrict(); d.Verdict == intention.Allowed {
			targets = append(targets, target)
			wait = findWait // the other addresses are only spares
		} else if d.Rule != nil {
			denial = d
		}
	}
	return targets, denial
}

// passToFirst serves the client by the first target that accepts a connection. The program's connect has succeeded
// already, so the program would not try the name's other addresses itself. If none accepts, it returns false and leaves
// the client open.
func (c *conn) passToFirst(targets []*conn, timeout time.Duration) bool {
	var addresses []string
	for _, target := range targets {
		addresses = append(addresses, target.outside().to.String())
	}
	connect := func(ctx context.Context, address string) (net.Conn, error) {
		return c.newSocket(ctx, address, timeout)
	}
	var failure error
	ctx, done := c.p.whileWaiting(c.client, c.p.cfg.Limits.DialTimeout)
	address, server, ok := new(resolve.Dialer).Race(ctx, addresses, connect, func(_ string, e error) { failure = e })
	done()
	if !ok {
		targets[0].outsideFailed(failure)
		return false
	}
	winner := targets[slices.Index(addresses, address)]
	winner.predial = &predial{ends: ends{to: winner.outside().to}, socket: server.(*socket)}
	winner.passOutside()
	if unused := winner.predial.claim(address); unused != nil {
		unused.reset()
	}
	return true
}

// passPermissively is passByServerName for a permissive pod, and denies nothing.
//
// A listed server name leads where it would in strict mode. An object store gives each lookup other addresses, so the
// switch to strict mode would otherwise close its connections. Sparing them instead would reward a false server name.
func (c *conn) passPermissively() {
	o, silence := c.outside(), strangerSilence
	if o.to.Port() == httpsPort {
		silence = httpsSilence
	}
	var targets []*conn
	if o.answer.Load().External && c.client.speaksWithin(silence) {
		if name := c.readServerName(); c.p.hosts.Lists(name, o.to.Port()) {
			targets, _ = c.hostTargets(name)
		}
	}
	switch {
	case len(targets) == 0:
		c.passAndLearnHost()
	case targets[0].outside().to == o.to: // c may have a socket from its predial
		o.host.Store(targets[0].outside().host.Load())
		c.passOutside()
	default:
		if !c.passToFirst(targets, redirectWait) {
			// The name does not allow the program's address, so the record warns that strict mode would fail.
			o.host.Store(&host{name: targets[0].outside().host.Load().name})
			c.passOutside()
		}
	}
}
