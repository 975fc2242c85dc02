package proxy

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
)

const (
	dnsPort = 53
	// outsideDialTimeout is about as long as the kernel would try for the program.
	outsideDialTimeout = 2 * time.Minute
	// joinGrace is how long a plaintext connection may stay open after its Service has joined the mesh.
	joinGrace = time.Minute
)

// outside is the destination of a plain outbound connection.
type outside struct {
	to        netip.AddrPort
	answer    atomic.Pointer[Destination]
	host      atomic.Pointer[host] // nil: no DNS name is known
	asking    sync.Mutex           // held from a question to the store, so that the last answer stays
	stopWatch func()               // set before the tunnel starts

	drainEnd atomic.Pointer[time.Time] // nil unless the destination has joined the mesh during the connection
}

// takesPlaintext reports whether a new connection to the destination may be plaintext.
func (d *Destination) takesPlaintext() bool { return d.Kind == KindOutside || d.Kind == KindMixed }

// setAnswer reports whether the answer is new. It needs o.asking.
func (o *outside) setAnswer(answer *Destination, now time.Time) bool {
	if answer.Kind == KindMesh && o.answer.Load().takesPlaintext() {
		o.drainEnd.Store(new(now.Add(joinGrace))) // A concurrent review must not see the answer without this.
	}
	return o.answer.Swap(answer) != answer
}

// isDraining reports whether the connection may still finish its requests, although its Service has joined the mesh.
//
// The answer must name the Service with its current intentions, because a new deny could not close the connection
// otherwise. Members leave the Service out if its namespace is strict and all of its pods have a proxy.
func (o *outside) isDraining(answer *Destination, now time.Time) bool {
	end := o.drainEnd.Load()
	return answer.Kind == KindMesh && len(answer.Services) > 0 && end != nil && now.Before(*end)
}

func newOutside(to netip.AddrPort, answer *Destination) *plain {
	o := &outside{to: to}
	o.answer.Store(answer)
	return &plain{name: cmp.Or(answer.Name, to.Addr().String()), named: answer.Name != "", outside: o}
}

// outside returns nil unless the connection is a plain outbound one.
func (c *conn) outside() *outside {
	if c.plain == nil {
		return nil
	}
	return c.plain.outside
}

// decidePlain is decide for a connection without mutual TLS.
func (c *conn) decidePlain(s *state, now time.Time) intention.Decision {
	switch {
	case c.outside() == nil && c.p.acceptsPlaintext(s, c.route.port):
		return c.decideAccepted(s, now)
	case s.permissive:
		return intention.Decision{Verdict: intention.Allowed}
	case c.outside() == nil:
		return refusal(reasonStrict)
	case !s.hasIdentity(now): // the answer's rules count no longer than the SVID
		return refusal(reasonNoIdentity)
	}
	return c.decideEgress(s, (*intention.Set).Decide, now, s.permissiveEgress)
}

// shadowOutside returns the refusal that restricted egress would bring, or else the decision of a shadow rule.
func (c *conn) shadowOutside(s *state, now time.Time) intention.Decision {
	if !s.restrictsEgress() {
		d, h := c.decideOutside(s, (*intention.Set).Decide, now), c.outside().host.Load()
		redirected := d.Reason == reasonOutside && h != nil && h.elsewhere
		if d.Verdict == intention.Denied && !redirected {
			return d
		}
	}
	if d := c.decideOutside(s, (*intention.Set).Shadow, now); d.Rule != nil && d.Rule.Shadow {
		return d
	}
	return intention.Decision{}
}

// decideOutside returns the decision of a strict pod whose egress is restricted.
func (c *conn) decideOutside(s *state, by func(*intention.Set, intention.Query, time.Time) intention.Decision,
	now time.Time) intention.Decision {
	return c.decideEgress(s, by, now, false)
}

// decideEgress returns the decision of a strict pod. With listsAll, it decides as if the pod's annotation were "*". So
// a deny still wins, and a destination in the mesh gets no new plaintext connection.
func (c *conn) decideEgress(s *state, by func(*intention.Set, intention.Query, time.Time) intention.Decision,
	now time.Time, listsAll bool) intention.Decision {
	o := c.outside()
	answer := o.answer.Load()
	draining := listsAll && o.isDraining(answer, now)
	if !answer.takesPlaintext() && !draining {
		return refusal(reasonNotOutside)
	}
	own, _ := spiffeid.FromString(s.name)
	d := refusal(reasonOutside)
	rule := func(service OutsideService, port uint16) intention.Decision {
		// Nothing is parsed here, so an HTTP allow allows nothing, and an HTTP deny denies all.
		return by(service.Rules, intention.Query{
			From: s.name, To: service.Service.OutsideID(own.TrustDomain()), Port: port, Request: &intention.Request{},
		}, now)
	}
	annotated := func(port uint16, services ...mesh.Service) bool {
		return slices.ContainsFunc(c.p.cfg.Mesh.Pod.Outside, func(allowed mesh.Outside) bool {
			// An item without a Service holds only for the port that is really dialled.
			return (port == o.to.Port() || allowed.Service != mesh.Service{}) &&
				allowed.Matches(netip.AddrPortFrom(o.to.Addr(), port), services)
		})
	}
	var services []mesh.Service
	for _, service := range answer.Services {
		if service.Rules == nil {
			return refusal(reasonOutsideRules)
		}
		ruled := rule(service, o.to.Port())
		if ruled.Verdict == intention.Denied && ruled.Rule != nil {
			return ruled
		} else if ruled.Verdict == intention.Allowed {
			d = ruled
		}
		services = append(services, service.Service)
	}
	listed := listsAll || annotated(o.to.Port(), services...) || o.to.Port() == dnsPort
	// What the pod may reach by a cluster IP it may reach by the endpoint. Anybody can list an endpoint, so a deny
	// closes it only if it is the Service's own pod.
	for _, port := range slices.Sorted(maps.Keys(answer.EndpointOf)) {
		for _, service := range answer.EndpointOf[port] {
			if service.Rules == nil {
				continue
			}
			ruled := rule(service, port)
			switch denies := ruled.Verdict == intention.Denied && ruled.Rule != nil; {
			case denies && slices.Contains(services, service.Service):
				return ruled
			case denies:
			case ruled.Verdict == intention.Allowed:
				d = ruled
			default:
				listed = listed || annotated(port, service.Service)
			}
		}
	}
	if d.Verdict == intention.Denied && listed {
		return intention.Decision{Verdict: intention.Allowed}
	}
	if h := o.host.Load(); d.Verdict == intention.Denied && h != nil && h.hasAddress {
		return decideHost(o.to.Addr(), answer, rule)
	}
	return d
}

// nextExpiry returns when the draining or the first of the answer's rules ends, or the zero time.
func (o *outside) nextExpiry(now time.Time) (first time.Time) {
	answer := o.answer.Load()
	if o.isDraining(answer, now) {
		first = *o.drainEnd.Load()
	}
	for _, service := range slices.Concat(append(slices.Collect(maps.Values(answer.EndpointOf)), answer.Services)...) {
		if service.Rules == nil {
			continue
		}
		if end := service.Rules.NextExpiry(now); first.IsZero() || !end.IsZero() && end.Before(first) {
			first = end
		}
	}
	return first
}

// outsideHint names a lapse first, because a new pod or Service then looks like an address outside the mesh.
func (c *conn) outsideHint() string {
	o := c.outside()
	if c.p.cfg.Mesh.Directory.JoinLapsed() && o.answer.Load().Name == "" {
		return lapseHint + ". If the address really is outside the mesh, then " + o.hint()
	}
	return o.hint()
}

// hint says how to allow a connection that was refused for reasonOutside.
func (o *outside) hint() string {
	const add = "to allow it, add %s to the pod's annotation %s"
	if h := o.host.Load(); h != nil {
		return fmt.Sprintf(add, mesh.OutsideHost{Name: h.name, Port: o.to.Port()}, mesh.AnnotationOutsideHosts)
	}
	if services := o.answer.Load().Services; len(services) > 0 {
		return fmt.Sprintf(add, fmt.Sprintf("%s:%d", services[0].Service, o.to.Port()), mesh.AnnotationOutside)
	}
	return fmt.Sprintf(add+". The address may change, so if the program calls a host outside the cluster by its DNS "+
		"name, add NAME:%d to %s instead", o.to, mesh.AnnotationOutside, o.to.Port(), mesh.AnnotationOutsideHosts)
}

// serveOutside decides by the address if it can, and only otherwise waits for the program's first bytes.
func (c *conn) serveOutside() {
	s := c.p.state.Load()
	followsHosts := c.followsHosts(s)
	switch {
	case !followsHosts && !s.restrictsEgress() && c.mayHaveHost():
		c.passAndLearnHost()
	case !followsHosts || c.findHost():
		c.passOutside()
	case !c.p.state.Load().restrictsEgress():
		c.passPermissively()
	default:
		c.passByServerName()
	}
}

// followsHosts reports whether the listed names decide where the connection goes. With permissive egress they do not,
// because the connection would have to wait for a member.
func (c *conn) followsHosts(s *state) bool { return !s.permissiveEgress && c.needsHost() }

func (c *conn) passOutside() {
	d, shadow := c.p.admit(c)
	if d.Verdict == intention.Denied {
		c.refuse(d)
		return
	}
	c.record(identity.TrafficConnection, nil, d, shadow)
	if server := c.connectOutside(); server != nil {
		(&tunnel{conn: c}).start(counted{server, c.row}, c.client)
	}
}

// connectOutside dials for an admitted connection. If that fails, it finishes the connection and returns nil.
func (c *conn) connectOutside() *socket {
	o := c.outside()
	o.stopWatch = c.p.cfg.Mesh.Directory.Watch(o.to, func() { go c.askAgain() })
	c.askAgain() // the answer may have changed before the watch began
	server, err := c.dialOutside()
	if err != nil {
		c.outsideFailed(err)
		c.finish(false)
		return nil
	}
	return server
}

func (c *conn) outsideFailed(err error) {
	c.row.add(func(s *ServiceStats) { s.TargetFailures++ })
	c.row.log.warn(c.p.cfg.Log, "cannot reach a destination outside the mesh", "to", c.plainPeer(),
		"target", c.outside().to.String(), "error", printable(err))
}

// askAgain decides by the directory's current answer. Without one, the last one still counts.
func (c *conn) askAgain() {
	o := c.outside()
	o.asking.Lock()
	defer o.asking.Unlock()
	if answer, err := c.p.askForCall(o.to, newerAnswerWait); err == nil && o.setAnswer(answer, c.p.cfg.Now()) {
		c.reviewNow()
	}
}

// dialOutside leaves it to the program how long to wait: after DialTimeout, it goes on only while the program does.
func (c *conn) dialOutside() (*socket, error) {
	ctx, done := c.p.whileWaiting(c.client, c.p.cfg.Limits.DialTimeout)
	defer done()
	return c.dialWithin(ctx, c.outside().to.String(), max(outsideDialTimeout, c.p.cfg.Limits.DialTimeout))
}

// whileWaiting returns a context that ends when the client has closed, but not before the given time. Call done before
// reading from the client.
func (p *Proxy) whileWaiting(client *socket, least time.Duration) (_ context.Context, done func()) {
	ctx, cancel := context.WithCancel(p.life)
	watched := make(chan struct{})
	watch := time.AfterFunc(least, func() {
		defer close(watched)
		client.awaitEnd()
		cancel()
	})
	return ctx, func() {
		defer cancel()
		if !watch.Stop() {
			_ = client.SetReadDeadline(time.Now())
			<-watched
			_ = client.SetReadDeadline(time.Time{})
		}
	}
}
