package simulation

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/agent/hostclock"
	"countersign.io/countersign/mesh/proxy"
)

// The invariants of a wrong clock.
const (
	callsGoOn     = "one wrong clock fails no call between the other machines"
	nodeRecovers  = "a node recovers within seconds of its clock, and stays healthy"
	clocksAreTrue = "what an agent reports about clocks is true"
)

const (
	// afterCorrection is how long a node's workloads may need. The agent looks at its clock every 2 s, and a workload
	// asks again 2 s after a refusal.
	afterCorrection = 10 * time.Second
	// afterSuspend is added. Timers run on in a simulated suspend, so the agent's timeouts grow as in an outage.
	afterSuspend = 30 * time.Second
)

// machineClock is the two clocks of a member or a node. The product reads it out of turn.
type machineClock struct {
	mu     sync.Mutex
	off    time.Duration // of the wall clock
	slept  time.Duration // in all suspends that have ended
	asleep time.Time     // when the present suspend began
}

func (c *machineClock) read() hostclock.Reading {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if !c.asleep.IsZero() {
		now = c.asleep
	}
	return hostclock.Reading{Wall: now.Add(c.off).Round(0), Steady: now.Add(-c.slept)}
}

func (c *machineClock) now() time.Time { return c.read().Wall }

func (c *machineClock) suspend() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.asleep = time.Now()
}

// set ends any suspend, and leaves the wall clock off by so much.
func (c *machineClock) set(off time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.asleep.IsZero() {
		c.slept += time.Since(c.asleep)
	}
	c.off, c.asleep = off, time.Time{}
}

// clockError is what happens to the clock of one machine: a suspend, a wrong time until it is corrected, or both.
type clockError struct {
	node               bool // instead of a member
	asleep, off, lasts time.Duration
}

// clockFaults each have a round to themselves, because their promises are about a cluster that has no other fault.
var clockFaults = map[string]fault{
	"clock error: step at a member":    randomClockError(false, false),
	"clock error: step at a node":      randomClockError(true, false),
	"clock error: suspend of a member": randomClockError(false, true),
	"clock error: suspend of a node":   randomClockError(true, true),
}

func randomClockError(node, suspend bool) fault {
	return func(w *world, _ *host, r *rand.Rand) func() {
		if !w.trouble.none() {
			return nil
		}
		// Most errors are about as long as an SVID's life, because larger ones already fail the handshake.
		size := time.Second + upTo(r, oneOf(r, x509TTL/2, x509TTL, x509TTL, 10*time.Minute, 5*time.Hour))
		e := clockError{node: node, off: oneOf(r, size, -size).Round(time.Second), lasts: upTo(r, x509TTL) + x509TTL/3}
		if suspend { // a virtual machine may wake up at the time at which it stopped
			e.asleep = time.Second + upTo(r, 2*x509TTL).Round(time.Second)
			e.off = oneOf(r, 0, -e.asleep)
		}
		w.runClockError(e, oneOf(r, w.nodes...))
		return func() {}
	}
}

// withClockError returns a directed schedule.
func withClockError(e clockError) func(*world) {
	return func(w *world) {
		w.runClockError(e, w.nodes[0])
		w.recover()
	}
}

// runClockError applies the error to the node or to its member, and checks every second that calls get through.
func (w *world) runClockError(e clockError, n *node) {
	w.sleep(atOnce) // for the last changes to take effect
	t, calls := w.trouble.begin(), w.newCalls()
	t.skew, t.outage = max(e.off.Abs(), e.asleep), true
	clock, name, ip, excused := &n.clock, n.name, n.ip, n
	if !e.node {
		h := n.member()
		clock, name, ip, excused = &h.clock, h.name, h.ip, nil
	}
	if e.asleep > 0 {
		w.notef("%s is suspended for %v", name, e.asleep)
		reconnect := w.isolate(ip)
		clock.suspend()
		calls.require(callsGoOn, e.asleep, excused)
		reconnect()
	}
	if e.off != 0 {
		w.notef("the clock of %s is off by %v", name, e.off)
		clock.set(e.off)
		calls.require(callsGoOn, e.lasts, excused)
	}
	w.notef("the clock of %s is right", name)
	clock.set(0)
	if !e.node {
		calls.require(callsGoOn, x509TTL, nil)
		return
	}
	if e.asleep > 0 {
		calls.require(callsGoOn, afterSuspend, excused)
	}
	calls.require(callsGoOn, afterCorrection, excused)
	if n.run != nil {
		if notes := strings.Join(n.run.Notes(), "; "); strings.Contains(notes, "clock") {
			w.check(clocksAreTrue, fmt.Errorf("all clocks are right, and %s reports: %s", n.name, notes))
		}
	}
	calls.require(nodeRecovers, x509TTL, nil)
}

// member returns the one that the node's agent is connected to, or else any.
func (n *node) member() *host {
	for _, h := range n.members {
		if n.run != nil && strings.HasPrefix(n.run.Status().Member, h.ip+":") {
			return h
		}
	}
	return n.members[0]
}

// calls stands for traffic between all workloads that have an agent. Each has a real proxy on its node's clock, which
// gets its default SVID and has no listeners.
type calls struct {
	w       *world
	since   period
	proxies map[*workload]*proxy.Proxy
}

func (w *world) newCalls() *calls {
	c := &calls{w: w, since: period{from: time.Now().Add(-atOnce)}, proxies: map[*workload]*proxy.Proxy{}}
	for _, x := range w.peers(c.since) {
		p, err := proxy.New(proxy.Config{Now: x.node.clock.now})
		w.must(err)
		c.proxies[x] = p
	}
	return c
}

// require checks for so long that no call fails, except at the excused node.
func (c *calls) require(invariant string, d time.Duration, excused *node) {
	for end := time.Now().Add(d); time.Now().Before(end); c.w.sleep(time.Second) {
		for x, p := range c.proxies {
			if x.update != nil {
				svid := &x509svid.SVID{ID: x.update.SVIDs[0].ID}
				svid.Certificates = append(svid.Certificates, c.w.certificate(nil, x.update.SVIDs[0].Chain...).Leaf)
				p.SetIdentity(svid, x509bundle.NewSet())
			}
			if x.node != excused {
				c.w.check(invariant, c.try(x, excused))
				c.w.seen["calls under a clock error"]++
			}
		}
	}
}

// try requires all that a call to the workload needs: its SVIDs, its rules, its proxy, and the trust of its peers.
func (c *calls) try(x *workload, excused *node) error {
	_, noSVID := c.w.probeSVIDs(x, c.since)
	_, noRules := c.w.probeRules(x, period{from: time.Now().Add(-time.Second)})
	if err := errors.Join(noSVID, noRules); err != nil {
		return err
	}
	if err := c.proxies[x].Ready(); err != nil {
		return fmt.Errorf("the proxy of %s refuses calls: %w", x.name, err)
	}
	for by := range c.proxies {
		if bundle := by.bundleOf(c.w.home); bundle != nil && by.node != excused {
			if err := c.w.verify(x, by.name, bundle); err != nil {
				return err
			}
		}
	}
	return nil
}
