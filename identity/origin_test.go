package identity

import (
	"net"
	"net/netip"
	"testing"
)

func TestOrigin(t *testing.T) {
	for from, want := range map[string]string{
		"192.0.2.7:80":              "192.0.2.7",
		"[::ffff:192.0.2.7]:80":     "192.0.2.7",
		"[2001:db8:1:2:3:4:5:6]:80": "2001:db8:1:2::",
		"[2001:db8:1:3::1]:80":      "2001:db8:1:3::",
		"[fe80::1%eth0]:80":         "fe80::",
	} {
		ap := netip.MustParseAddrPort(from)
		for _, a := range []net.Addr{net.TCPAddrFromAddrPort(ap), net.UDPAddrFromAddrPort(ap)} {
			if got := OriginOf(a); got.String() != want {
				t.Errorf("%T %s: got %s, want %s", a, from, got, want)
			}
		}
	}
	if got := OriginOf(&net.UnixAddr{Name: "/run/x"}); got.IsValid() {
		t.Errorf("a socket file: got %s", got)
	}
}
