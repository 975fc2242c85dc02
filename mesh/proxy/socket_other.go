//go:build !linux

package proxy

import (
	"errors"
	"net"
	"net/netip"
)

// On other systems a Proxy serves only the SDK, which reads and writes its connections itself (see embedded.go).
// Relaying fails at the first read or write.

var errNeedsLinux = errors.New("relaying connections needs Linux")

func newSockets() (*sockets, error) { return &sockets{}, nil }

func (*sockets) close()   {}
func (*sockets) yield()   {}
func (*socket) awaitEnd() {}
func (*socket) flush()    {}

func (s *socket) receive(uintptr) bool {
	s.readErr = errNeedsLinux
	return true
}

func (s *socket) send(uintptr) bool {
	s.writeErr = errNeedsLinux
	return true
}

func originalDestination(net.Conn) (netip.AddrPort, error) { return netip.AddrPort{}, errNeedsLinux }
