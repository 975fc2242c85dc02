package proxy

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync"
	"syscall"
	"time"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
)

const (
	// predialAnswerWait is how long a connect waits for the directory. Then it succeeds, and serveDialled waits on.
	predialAnswerWait = 3 * time.Second
	// predialLife is how long the result of a predial waits for the program's next SYN, or for its connection.
	predialLife = 2 * time.Second
)

// predial is a TCP connection to a destination that is made while the program's connect still waits.
type predial struct {
	ends
	done chan struct{}

	// Set before done is closed. They then belong to whoever removes the predial from predials.
	err    error
	socket *socket // nil: it failed, was left to serveDialled, or has been claimed
	leave  func()  // gives up its place among the dials
	expiry *time.Timer
}

type ends struct{ from, to netip.AddrPort }

type predials struct {
	mu      sync.Mutex
	waiting map[ends]*predial
	// passed has those whose SYN has gone on to the listener. The redirect may change the source port, and any
	// connection to the same address will do.
	passed map[netip.AddrPort][]*predial
	failed []failedDial // oldest first
}

// Predial decides how a program's connect from one address to another ends, before the captured listener sees it. It
// dials the destination, and keeps that connection for the program's. It needs Config.Mesh.
//
// Nil means that the connect should succeed, also if its outcome cannot be known yet. ECONNREFUSED, EHOSTUNREACH and
// ENETUNREACH are what it should fail with. After any other error, a later call with the same addresses goes
// on waiting.
func (p *Proxy) Predial(ctx context.Context, from, to netip.AddrPort) error {
	all, key := &p.predials, ends{canonical(from), canonical(to)}
	all.mu.Lock()
	d := all.waiting[key]
	if d == nil {
		if all.waiting == nil {
			all.waiting, all.passed = map[ends]*predial{}, map[netip.AddrPort][]*predial{}
		}
		d = &predial{ends: key, done: make(chan struct{})}
		all.waiting[key] = d
		go func() {
			d.err = p.runPredial(d)
			d.expiry = time.AfterFunc(predialLife, func() { all.expire(d) })
			close(d.done)
		}()
	}
	all.mu.Unlock()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-d.done:
	}
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.waiting[key] == d {
		delete(all.waiting, key)
		if d.socket != nil {
			all.passed[d.to] = append(all.passed[d.to], d)
		} else {
			d.release()
		}
	}
	return d.err
}

// runPredial dials only what serveDialled would, which decides again. A connection that fails here is recorded here.
func (p *Proxy) runPredial(d *predial) error {
	limits := &p.cfg.Limits
	slots, ok := p.dials.join(d.to, limits.Connections)
	d.leave = func() { p.dials.leave(d.to) }
	if !ok {
		return nil
	}
	<-p.starting.Done()
	answer, err := p.askForCall(d.to, min(predialAnswerWait, limits.DialTimeout))
	if errors.Is(err, errcode.ErrJoinLapsed) { // serveDialled would get no answer either
		p.refuseUnanswered(nil, d.to, err)
		return syscall.ECONNREFUSED
	}
	if err != nil {
		return nil
	}
	c := p.dialledConn(nil, d.to, answer)
	if !c.chooseTransport(d.to, answer) {
		return syscall.ECONNREFUSED
	}
	if c.followsHosts(p.state.Load()) && !c.findHost() && p.state.Load().restrictsEgress() {
		return nil // the program's first bytes may still name a host
	}
	s, now := p.state.Load(), p.cfg.Now()
	decision := c.decide(s, nil, now)
	if decision.Verdict == intention.Denied {
		c.refuse(decision)
		return syscall.ECONNREFUSED
	}
	if c.plain == nil {
		if len(answer.Via) > 0 {
			return nil // a gateway accepts whatever is behind it
		}
		select {
		case slots <- struct{}{}:
			d.leave = func() { <-slots; p.dials.leave(d.to) }
		default:
			return nil
		}
	}
	d.socket, err = c.newSocket(p.life, d.to.String(), limits.DialTimeout)
	failure := connectError(err)
	p.predials.noteDial(failedDial{d.to, c, now}, failure != nil)
	if failure == nil {
		return nil
	}
	record := func() { c.record(identity.TrafficConnection, nil, decision, c.shadow(s, nil, now)) }
	if s.permissiveEgress && c.needsHost() { // A listed host that is down must not look like an unlisted address.
		go func() {
			c.learnListedHost("")
			record()
		}()
	} else {
		record()
	}
	if c.plain != nil {
		c.outsideFailed(err)
	} else {
		c.destinationFailed(destination{target: d.to.String(), ids: answer.IDs, serverName: mesh.ServerName}, err)
	}
	return failure
}

// connectError returns what a failed dial means for the program's connect, or nil if the fault is the proxy's own.
func connectError(err error) error {
	for _, known := range []error{syscall.ECONNREFUSED, syscall.EHOSTUNREACH, syscall.ENETUNREACH} {
		if errors.Is(err, known) {
			return known
		}
	}
	if failure, ok := errors.AsType[net.Error](err); ok && failure.Timeout() {
		return context.DeadlineExceeded // the program decides how long it waits
	}
	return nil
}

// take returns the newest predial whose SYN has passed, or nil. One whose program has given up is thus left to expire.
func (all *predials) take(to netip.AddrPort) *predial {
	all.mu.Lock()
	defer all.mu.Unlock()
	list := all.passed[to]
	if len(list) == 0 {
		return nil
	}
	d := list[len(list)-1]
	all.unpass(d)
	return d
}

// unpass needs mu, and reports whether d was in passed.
func (all *predials) unpass(d *predial) bool {
	list := all.passed[d.to]
	i := slices.Index(list, d)
	if i < 0 {
		return false
	}
	if all.passed[d.to] = slices.Delete(list, i, i+1); len(list) == 1 {
		delete(all.passed, d.to)
	}
	return true
}

func (all *predials) expire(d *predial) {
	<-d.done
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.waiting[d.ends] == d {
		delete(all.waiting, d.ends)
	} else if !all.unpass(d) {
		return
	}
	d.release()
}

// claim hands out the socket, once, if it leads to the target. d may be nil.
func (d *predial) claim(target string) (s *socket) {
	if d != nil && target == d.to.String() {
		s, d.socket = d.socket, nil
	}
	return s
}

func (d *predial) release() {
	d.expiry.Stop()
	if d.socket != nil {
		d.socket.reset()
	}
	d.leave()
}
