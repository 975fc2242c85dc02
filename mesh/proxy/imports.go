package proxy

import (
	"errors"
	"io"
	"net"
	"net/netip"
	"time"

	"countersign.io/countersign/mesh/imports"
)

// acceptedAfter is how long a connection to an import must last to count as working. A refusal comes at once.
const acceptedAfter = 5 * time.Second

// importCall tells the directory how one attempt to reach an import ends. Only the caller can know that the gateway is
// dead. For any other destination it is nil, and its methods do nothing.
type importCall struct {
	directory Directory
	to        netip.AddrPort
	failure   imports.Outcome // at the last gateway that was tried
	lasts     *time.Timer
}

func (p *Proxy) importCall(to netip.AddrPort, answer *Destination) *importCall {
	if len(answer.Via) > 0 {
		return &importCall{directory: p.cfg.Mesh.Directory, to: to}
	}
	return nil
}

// noteRefusal is for any address that the directory refuses. Only the directory knows whether it is an import's.
func (p *Proxy) noteRefusal(to netip.AddrPort) {
	p.cfg.Mesh.Directory.NoteCall(to, imports.NoSuchPort)
}

func (c *importCall) dialFailed() {
	if c != nil && c.failure == 0 { // a gateway that answered says more
		c.failure = imports.GatewayDown
	}
}

func (c *importCall) handshakeFailed(err error) {
	_, broken := errors.AsType[net.Error](err)
	switch {
	case c == nil:
	case errors.Is(err, errNotFederated):
		c.failure = imports.UnknownDomain
	case broken, errors.Is(err, errTruncated):
		c.failure = imports.GatewayRefuses
	default:
		c.failure = imports.WrongName
	}
}

// failed is called when no gateway is left to try.
func (c *importCall) failed() {
	if c != nil && c.failure != 0 {
		c.directory.NoteCall(c.to, c.failure)
	}
}

func (c *importCall) connected() {
	if c != nil {
		c.lasts = time.AfterFunc(acceptedAfter, func() { c.directory.NoteCall(c.to, imports.Worked) })
	}
}

// ended takes the end of reading from the destination, as explainEnd does.
func (c *importCall) ended(heard bool, err error) {
	if c == nil || !c.lasts.Stop() {
		return
	}
	network, _ := errors.AsType[*net.OpError](err)
	switch {
	case heard, errors.Is(err, io.EOF):
		c.directory.NoteCall(c.to, imports.Worked)
	case err == nil, errors.Is(err, net.ErrClosed): // this side has ended it
	case network != nil && network.Op == "remote error":
		c.directory.NoteCall(c.to, imports.NotTrusted)
	default:
		c.directory.NoteCall(c.to, imports.Refused)
	}
}
