package proxy

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net/netip"
	"slices"
	"time"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
)

const (
	newerAnswerWait = time.Second // after a handshake has failed
	maxTries        = 3           // of one connection
	// lateAnswerWait lets the first connection to an address outlast a restart of the agent or of the members.
	lateAnswerWait = 30 * time.Second
)

func (p *Proxy) startDialled(s *socket) { p.outbound.Go(func() { p.serveDialled(s) }) }

// serveDialled takes a captured connection of the program. It reads none of its bytes before a tunnel starts, so it can
// try again.
func (p *Proxy) serveDialled(s *socket) {
	to, err := p.cfg.Mesh.dialled(s)
	if err != nil {
		p.refuseStray(s, true, err)
		return
	}
	if to.Addr().IsLoopback() && to.Port() == mesh.CapturedPort {
		_, _ = io.WriteString(s, mesh.Captured)
		s.Close()
		return
	}
	var slots chan struct{}
	ok, early := true, p.predials.take(to)
	if early != nil {
		defer early.release()
		slots = make(chan struct{}, 1) // it has its place among the dials already
	} else {
		// An address that does not answer may hold only a part of the connections.
		slots, ok = p.dials.join(to, p.cfg.Limits.Connections)
		defer p.dials.leave(to)
	}
	if !ok {
		p.dialledConn(s, to, &Destination{}).refuse(refusal(reasonLimit), "target", to.String(),
			"hint", "too many connections are waiting for their destination. Check that the destination can be reached")
		return
	}
	<-p.starting.Done()
	answer, err := p.askForCall(to, p.cfg.Limits.DialTimeout)
	if err != nil {
		answer, err = p.askLonger(to, s)
	}
	if err != nil {
		p.refuseUnanswered(s, to, err)
		return
	}
	for tries := 1; p.dialledConn(s, to, answer).reach(to, answer, slots, early); tries++ {
		if tries == maxTries {
			s.reset()
			return
		}
		// The same answer is worth a second try: another pod may take it, or the ClientHello came after a greeting.
		if newer, err := p.ask(to, answer, newerAnswerWait); err == nil {
			answer = newer
		} else if tries > 1 {
			s.reset()
			return
		}
	}
}

// lapseHint replaces the usual advice, which would blame the agent or the pod's annotation.
const lapseHint = "the members' token for this Kubernetes cluster has expired or was rejected, so they cannot look " +
	"up its pods and Services. Join the cluster again with \"countersign kube join NAME\""

// refuseUnanswered refuses a connection whose lookup has failed. s is nil for a predial.
func (p *Proxy) refuseUnanswered(s *socket, to netip.AddrPort, err error) {
	hint := "the lookup of the destination failed, so check that the node's agent is running and can reach a member"
	if errors.Is(err, errcode.ErrJoinLapsed) {
		hint = lapseHint
	}
	p.dialledConn(s, to, &Destination{}).refuse(refusal(reasonNoAnswer), "target", to.String(),
		"error", printable(err), "hint", hint)
}

func (p *Proxy) ask(to netip.AddrPort, after *Destination, wait time.Duration) (*Destination, error) {
	ctx, cancel := context.WithTimeout(p.life, wait)
	defer cancel()
	return p.cfg.Mesh.Directory.Dialled(ctx, to, after)
}

// askForCall is ask while a program waits. With permissive egress, a call beyond the cluster's ranges needs no answer,
// so it takes only what is cached. A directory that hangs then cannot delay it.
func (p *Proxy) askForCall(to netip.AddrPort, wait time.Duration) (*Destination, error) {
	if p.state.Load().permissiveEgress && p.cfg.Mesh.Directory.IsBeyond(to.Addr()) {
		wait = 0
	}
	return p.ask(to, nil, wait)
}

// askLonger gives up early if the program does.
func (p *Proxy) askLonger(to netip.AddrPort, client *socket) (*Destination, error) {
	ctx, done := p.whileWaiting(client, 0)
	defer done()
	ctx, cancel := context.WithTimeout(ctx, lateAnswerWait)
	defer cancel()
	return p.cfg.Mesh.Directory.Dialled(ctx, to, nil)
}

func (p *Proxy) dialledConn(s *socket, to netip.AddrPort, answer *Destination) *conn {
	c := &conn{
		p: p, client: s, own: p.state.Load().name, service: Service{Outbound: true, Peer: answer.Name, Port: to.Port()},
	}
	if answer.Kind == KindMesh && len(answer.IDs) == 1 {
		c.service.Peer = answer.IDs[0]
	}
	c.row = p.rows.ofCaptured(c.service)
	return c
}

// refuse ends an outbound connection that was not admitted.
func (c *conn) refuse(d intention.Decision, attrs ...any) {
	c.record(identity.TrafficConnection, nil, d, intention.Decision{})
	c.logDenial("refused a connection", d, attrs...)
	if c.client != nil { // a predial has none
		c.client.reset()
	}
}

// chooseTransport sets c.plain if the answer calls for plaintext. If it allows neither that nor mutual TLS,
// chooseTransport refuses the connection and returns false.
func (c *conn) chooseTransport(to netip.AddrPort, answer *Destination) bool {
	if answer.takesPlaintext() {
		c.plain = newOutside(to, answer)
		if answer.Kind == KindMixed && c.decide(c.p.state.Load(), nil, c.p.cfg.Now()).Verdict != intention.Allowed {
			c.plain = nil
		}
	} else if answer.Kind != KindMesh {
		c.refuse(refusal(reasonUnreachable), "target", to.String(), "hint", printable(errors.New(answer.Reason)))
		c.p.noteRefusal(to)
		return false
	}
	return true
}

// via returns the addresses to dial instead of the one that the program has dialled.
//
// If they are a Service's pods, it leaves out this one. A connection to the pod's own address is not redirected, so the
// program would get the handshake. A pod reaches its own proxy only through the cluster IP.
func (c *conn) via(answer *Destination) []string {
	if len(answer.Via) == 0 || answer.ServerName != "" {
		return answer.Via
	}
	own := addrPort(c.client.RemoteAddr()).Addr()
	return slices.DeleteFunc(slices.Clone(answer.Via), func(target string) bool {
		to, err := netip.ParseAddrPort(target)
		return err == nil && to.Addr() == own
	})
}

// reach serves the connection by one answer. It returns true if a handshake has failed and the client still waits.
func (c *conn) reach(to netip.AddrPort, answer *Destination, slots chan struct{}, early *predial) (again bool) {
	if c.predial = early; !c.chooseTransport(to, answer) {
		return false
	}
	if c.plain != nil {
		c.serveOutside()
		return false
	}
	d, shadow := c.p.admit(c)
	if d.Verdict == intention.Denied {
		c.refuse(d)
		return false
	}
	c.record(identity.TrafficConnection, nil, d, shadow)
	targets, via := []string{to.String()}, c.via(answer)
	if len(via) > 0 {
		targets = c.p.balancer.order(via)
	}
	call := c.p.importCall(to, answer)
	for _, target := range targets {
		way := destination{
			target: target, ids: answer.IDs, serverName: cmp.Or(answer.ServerName, mesh.ServerName), call: call,
		}
		server, reached := c.connect(way, slots)
		if len(via) > 0 {
			c.p.balancer.note(target, server != nil)
		}
		if server != nil {
			c.startTunnel(way, server)
			return false
		}
		again = again || reached
	}
	call.failed()
	if !again {
		c.finish(false)
		return false
	}
	return c.release(false)
}
