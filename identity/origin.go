package identity

import (
	"net"
	"net/netip"
)

// Origin returns what a limit on one client counts: an IPv4 address itself, and the first address of an IPv6 address's
// /64, because one host can choose among all of those.
func Origin(addr netip.Addr) netip.Addr {
	addr = addr.Unmap()
	if addr.Is6() {
		return netip.PrefixFrom(addr, 64).Masked().Addr()
	}
	return addr
}

// OriginOf is Origin for the far end of a connection. All that is not an IP address counts as the zero address.
func OriginOf(a net.Addr) netip.Addr {
	if tcp, ok := a.(*net.TCPAddr); ok {
		return Origin(tcp.AddrPort().Addr())
	}
	ap, _ := netip.ParseAddrPort(a.String())
	return Origin(ap.Addr())
}
