package capture

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"syscall"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

// traceTTL marks a connection of the proxy that only asks where connect would lead.
const traceTTL = 2

// balancingChains keeps such a connection in the pod. It ends at the probe port, which ignores a silent client.
func balancingChains(r *request) []chain {
	proxy, _ := users(r)
	var rules [][]step
	for _, addr := range loopbacks() {
		family, _, _ := addressFields(addr)
		ttl := &expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: 8, Len: 1}
		if addr.Is6() {
			ttl.Offset = 7
		}
		rules = append(rules, []step{proxy, family, is(ttl, []byte{traceTTL}), redirect(r.Probe)})
	}
	return []chain{{"trace", nftables.ChainTypeNAT, nftables.ChainHookOutput, nftables.ChainPriorityNATDest, rules}}
}

// RealDestination returns the address in the packets of a connection to a Service. It is another than the Service's if
// the network plugin chooses an endpoint inside connect. Such a plugin hides that from getpeername, but not from
// connection tracking.
//
// Call it only once SetStrict has succeeded, and while the probe port is open. Nothing then leaves the pod.
func RealDestination(ctx context.Context, service netip.AddrPort) (netip.AddrPort, error) {
	ctx, cancel := context.WithTimeout(ctx, testTimeout)
	defer cancel()
	conn, err := traceDialer(service).DialContext(ctx, "tcp", service.String())
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("finding the real destination of a connection to %s: %w", service, err)
	}
	defer conn.Close()
	return trackedDestination(conn.(*net.TCPConn), service.Addr().Is4())
}

func traceDialer(to netip.AddrPort) *net.Dialer {
	return &net.Dialer{Control: func(_, _ string, c syscall.RawConn) error { return setTTL(c, to.Addr(), traceTTL) }}
}

// trackedDestination returns the destination of a connection before any redirect, at either of its ends.
func trackedDestination(c *net.TCPConn, is4 bool) (to netip.AddrPort, err error) {
	raw, err := c.SyscallConn()
	if err != nil {
		return to, err
	}
	controlErr := raw.Control(func(fd uintptr) {
		// The two getters are chosen for the sizes of their results.
		if is4 {
			var v *unix.IPv6Mreq
			if v, err = unix.GetsockoptIPv6Mreq(int(fd), unix.SOL_IP, unix.SO_ORIGINAL_DST); err == nil {
				to = netip.AddrPortFrom(netip.AddrFrom4([4]byte(v.Multiaddr[4:])),
					binary.BigEndian.Uint16(v.Multiaddr[2:]))
			}
			return
		}
		var v *unix.IPv6MTUInfo
		if v, err = unix.GetsockoptIPv6MTUInfo(int(fd), unix.SOL_IPV6, unix.SO_ORIGINAL_DST); err == nil {
			to = netip.AddrPortFrom(netip.AddrFrom16(v.Addr.Addr),
				binary.BigEndian.Uint16(binary.NativeEndian.AppendUint16(nil, v.Addr.Port)))
		}
	})
	return to, errors.Join(controlErr, err)
}
