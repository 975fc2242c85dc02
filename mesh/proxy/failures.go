package proxy

import (
	"context"
	"errors"
	"fmt"
	"net"
	"syscall"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
)

// A call can fail although no intention denies it. Only a proxy sees that, so it tells the members, whose check then
// names the call. See identity.TrafficFailed.

// maxOtherID is the length of the longest SPIFFE ID that fits into the reason of a traffic record.
const maxOtherID = 200

// otherIDError is the error of a handshake with a destination that has a valid SVID, but not the expected one.
type otherIDError struct {
	shown    spiffeid.ID
	expected string
}

func (e otherIDError) Error() string {
	return fmt.Sprintf("the destination presented the SPIFFE ID %s, expected %s", e.shown, e.expected)
}

// countProgramFailure counts an allowed call that the program behind this proxy did not take.
func (c *conn) countProgramFailure() {
	if c.plain == nil && !c.service.Outbound {
		c.countFailure(c.service.Peer, c.service.Port, identity.FailedProgram)
	}
}

// countCallFailure counts a call of this proxy's program that did not get through. If the destination may have one of
// several IDs, nobody can tell which of them the call was for.
func (c *conn) countCallFailure(to destination, reason string, err error) {
	endedHere := errors.Is(err, net.ErrClosed) || errors.Is(err, context.Canceled)
	if len(to.ids) == 1 && !endedHere && !to.hasNext {
		c.countFailure(to.ids[0], portOf(to.target), reason)
	}
}

// causeOf returns the cause to report for the error of a dial or a handshake, or else the general one. It returns
// nothing for a revocation, and if this proxy has ended the attempt.
func causeOf(err error, general selfreport.Cause) selfreport.Cause {
	_, isUnresolved := errors.AsType[*net.DNSError](err)
	_, isOtherID := errors.AsType[otherIDError](err)
	switch {
	case errors.Is(err, errRevoked), errors.Is(err, errRevokedSVID), errors.Is(err, net.ErrClosed),
		errors.Is(err, context.Canceled):
		return ""
	case isUnresolved:
		return selfreport.RouteUnresolved
	case isOtherID:
		return selfreport.RouteOtherID
	case errors.Is(err, syscall.ECONNREFUSED):
		return selfreport.RouteRefused
	case errors.Is(err, syscall.ECONNRESET):
		return selfreport.RouteReset
	}
	return general
}

func (p *Proxy) tried(name string, cause selfreport.Cause) {
	if p.cfg.Tried != nil {
		p.cfg.Tried(name, cause)
	}
}

// programTried takes the outcome of a dial to the program. In a pod the caller chooses the port, so a closed one says
// nothing about the program.
func (c *conn) programTried(err error) {
	switch {
	case c.route.captured:
	case err == nil:
		c.p.tried(c.route.target, "")
	case causeOf(err, selfreport.ProgramDown) != "":
		c.p.tried(c.route.target, selfreport.ProgramDown)
	}
}

// countAcceptFailure uses the proxy's own traffic reports, because it may be unable to open another connection.
func (p *Proxy) countAcceptFailure(l net.Listener) {
	if own := p.state.Load().name; own != "" {
		t := selfreport.Report{Cause: selfreport.Accept, Name: l.Addr().String()}.Traffic(own, p.cfg.Now())
		p.traffic.addFailure(t.Flow, t.Last)
	}
}

func (c *conn) countFailure(peer string, port uint16, reason string) {
	if c.own == "" || peer == "" || port == 0 {
		return
	}

	f := identity.Flow{Kind: identity.TrafficFailed, From: peer, To: c.own, Port: port, Reason: reason}
	c.p.traffic.addFailure(f, c.p.cfg.Now())
}

// handshakeFailure returns the reason to report for the error of an outbound handshake.
func (to destination) handshakeFailure(err error) string {
	if to.turnedAway(err) {
		return identity.FailedHandshake + ": the destination's program is down, or its proxy is not ready"
	}
	if other, ok := errors.AsType[otherIDError](err); ok && len(other.shown.String()) <= maxOtherID {
		return identity.FailedOtherID + other.shown.String()
	}
	for _, known := range []error{errNotFederated, errRevoked, errRevokedSVID, errBadSVID} {
		if errors.Is(err, known) {
			return identity.FailedHandshake + ": " + known.Error()
		}
	}
	return identity.FailedHandshake
}
