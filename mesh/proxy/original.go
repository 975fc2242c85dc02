package proxy

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
)

var errNotRedirected = errors.New("the client connected directly to the proxy's own port instead of the " +
	"application's port")

func addrPort(a net.Addr) netip.AddrPort {
	tcp, _ := a.(*net.TCPAddr)
	return canonical(tcp.AddrPort())
}

func canonical(a netip.AddrPort) netip.AddrPort {
	return netip.AddrPortFrom(a.Addr().Unmap().WithZone(""), a.Port())
}

// dialled returns the original destination of a connection that was redirected.
func (m *Mesh) dialled(s *socket) (netip.AddrPort, error) {
	original := m.Original
	if original == nil {
		original = originalDestination
	}
	to, err := original(s.streamConn)
	if to = canonical(to); err == nil && (to == addrPort(s.LocalAddr()) || !to.IsValid() || to.Port() == 0) {
		err = errNotRedirected
	}
	return to, err
}

// programAddress is dialled for an inbound connection. The proxy's own connections are not captured, so a caller who
// could choose any address would reach what listens on localhost, or other pods in this pod's name.
func (m *Mesh) programAddress(s *socket) (netip.AddrPort, error) {
	to, err := m.dialled(s)
	switch addr := to.Addr(); {
	case err != nil:
		return to, err
	case m.Pod.OutboundPort() <= to.Port() && to.Port() <= m.Pod.ProbePort():
		return to, errNotRedirected
	// A redirect never leads to loopback. Only a pod that Original simulates can have its address there.
	case addr == addrPort(s.LocalAddr()).Addr() && (!addr.IsLoopback() || m.Original != nil):
		return to, nil
	case addr.IsGlobalUnicast() && isOwnAddress(addr):
		return to, nil
	}
	return to, fmt.Errorf("the client dialled %s, which is not this pod's address", to)
}

// isOwnAddress is slow, but is needed only where an interface has several addresses of one family.
func isOwnAddress(addr netip.Addr) bool {
	all, _ := net.InterfaceAddrs()
	return slices.ContainsFunc(all, func(a net.Addr) bool {
		own, ok := a.(*net.IPNet)
		return ok && own.IP.Equal(addr.AsSlice())
	})
}

// refuseStray closes a connection without a usable original destination.
func (p *Proxy) refuseStray(s *socket, outbound bool, err error) {
	row := p.rows.ofCaptured(Service{Outbound: outbound})
	row.add(func(s *ServiceStats) { s.DeniedConnections++ })
	row.log.warn(p.cfg.Log, "refused a connection that was not addressed to an application port",
		"address", s.RemoteAddr().String(), "error", printable(err),
		"hint", "dial the program's own port, at the address of its pod or Service")
	s.reset()
}
