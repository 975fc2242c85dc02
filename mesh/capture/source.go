package capture

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync/atomic"
	"syscall"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"countersign.io/countersign/internal/network/sockopt"
)

const (
	// swapTTL marks a connection of the proxy whose addresses are to be swapped. Unlike SO_MARK, it needs no privilege.
	swapTTL = 1
	// swapMark is the bit of a connection's mark that says that they were.
	swapMark = 1 << 21
)

// sourceChains lets the proxy call the program from a caller's address. The proxy dials from the pod's address to the
// caller's, at the program's port, and NAT swaps the two addresses. So the connection never leaves the pod, connection
// tracking brings the replies back, and neither routes nor a table of callers are needed.
//
// The caller's own connection does not collide with it, even from the same port: that one ends at the proxy's port.
func sourceChains(r *request) []chain {
	var (
		accept, drop, reset = verdicts()
		proxy, program      = users(r)

		swapped = hasBit(expr.CtKeyMARK, swapMark)
		opens   = hasFlags(flagSYN|flagACK, flagSYN)

		toPod, fromCaller, inherited, unswapped [][]step
	)
	for _, addr := range loopbacks() {
		family, source, _ := addressFields(addr)
		ttl := &expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: 8, Len: 1}
		number := uint32(unix.NFPROTO_IPV4)
		if addr.Is6() {
			ttl.Offset, number = 7, unix.NFPROTO_IPV6
		}
		asks := is(ttl, []byte{swapTTL})
		toPod = append(toPod, []step{
			proxy, family, asks, setMark(swapMark),
			{source, &expr.NAT{Type: expr.NATTypeDestNAT, Family: number, RegAddrMin: 1}},
		})
		fromCaller = append(fromCaller, []step{swapped, family, {
			&expr.Ct{Register: 1, Key: expr.CtKeyDST}, // of the original direction
			&expr.NAT{Type: expr.NATTypeSourceNAT, Family: number, RegAddrMin: 1},
		}})
		inherited = append(inherited, []step{opens, swapped, family, isNot(ttl, []byte{swapTTL}), reset})
		unswapped = append(unswapped, []step{opens, proxy, family, asks, reset}, []step{proxy, family, asks, drop},
			[]step{hasBit(expr.CtKeySTATE, expr.CtStateBitINVALID), family, asks, drop})
	}
	// No other connection may take over the tracking entry of a swapped one, and no packet that was meant for the
	// program may leave for the caller.
	guard := append(inherited, []step{opens, swapped, program, reset}, []step{swapped, accept})
	return []chain{
		{"to_pod", nftables.ChainTypeNAT, nftables.ChainHookOutput, nftables.ChainPriorityNATDest, toPod},
		{"from_caller", nftables.ChainTypeNAT, nftables.ChainHookPostrouting, nftables.ChainPriorityNATSource,
			fromCaller},
		{"guard_outbound", nftables.ChainTypeFilter, nftables.ChainHookOutput, nftables.ChainPriorityFilter,
			append(guard, unswapped...)},
		{"guard_inbound", nftables.ChainTypeFilter, nftables.ChainHookInput, nftables.ChainPriorityFilter, [][]step{
			{swapped, isNot(meta(expr.MetaKeyIIF), native(loopbackIndex)), drop},
		}},
	}
}

// Source calls a pod's program from the address of the proxy's caller. It works only for the user who called Request,
// and only once Detect has succeeded. The zero value is ready, and is safe for concurrent use.
type Source struct{ works atomic.Bool }

// Detect returns nil if the namespace has the rules. It uses loopback only.
func (s *Source) Detect(ctx context.Context) error {
	if s.works.Load() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, testTimeout)
	defer cancel()
	l, err := new(net.ListenConfig).Listen(ctx, "tcp4", "127.0.0.1:0")
	if err != nil {
		return err
	}
	defer l.Close()
	defer context.AfterFunc(ctx, func() { l.Close() })()
	caller := netip.AddrFrom4([4]byte{127, 0, 0, 2})
	dialled, err := dialSwapped(ctx, caller, l.Addr().(*net.TCPAddr).AddrPort())
	if err != nil {
		return fmt.Errorf("the pod has no nftables rules that preserve client IP addresses: %w", err)
	}
	defer dialled.Close()
	accepted, err := l.Accept()
	if err != nil {
		return err
	}
	defer accepted.Close()
	if got := accepted.RemoteAddr().(*net.TCPAddr).AddrPort().Addr().Unmap(); got != caller {
		return fmt.Errorf("the proxy cannot preserve client IP addresses, because a test connection came from %s "+
			"instead of %s. Check the pod for other NAT rules", got, caller)
	}
	s.works.Store(true)
	return nil
}

// Dial connects to the program, whose address must be the pod's. The program sees the pod's own address if Detect has
// not succeeded, or if the caller is the zero address, in the pod, or of the other IP family.
func (s *Source) Dial(ctx context.Context, caller netip.Addr, program netip.AddrPort) (net.Conn, error) {
	switch {
	case !s.works.Load(), caller.BitLen() != program.Addr().BitLen(), caller.IsLoopback(), caller == program.Addr():
		return new(net.Dialer).DialContext(ctx, "tcp", program.String())
	case caller.Is6() && caller.IsLinkLocalUnicast():
		return nil, &net.OpError{Op: "dial", Net: "tcp", Err: errors.New("the caller's address is link-local")}
	}
	return dialSwapped(ctx, caller, program)
}

func dialSwapped(ctx context.Context, caller netip.Addr, program netip.AddrPort) (net.Conn, error) {
	d := net.Dialer{
		LocalAddr: &net.TCPAddr{IP: program.Addr().AsSlice()},
		Control: func(network, address string, c syscall.RawConn) error {
			return errors.Join(setTTL(c, caller, swapTTL), sockopt.BindWithoutPort(network, address, c))
		},
	}
	conn, err := d.DialContext(ctx, "tcp", netip.AddrPortFrom(caller, program.Port()).String())
	if failure, ok := errors.AsType[*net.OpError](err); ok { // name the ends as the program would have seen them
		failure.Source, failure.Addr = &net.IPAddr{IP: caller.AsSlice()}, net.TCPAddrFromAddrPort(program)
	}
	return conn, err
}

// setTTL sets the TTL or the hop limit, whichever the destination's IP family has.
func setTTL(c syscall.RawConn, to netip.Addr, value int) error {
	level, option := unix.IPPROTO_IP, unix.IP_TTL
	if to.Is6() {
		level, option = unix.IPPROTO_IPV6, unix.IPV6_UNICAST_HOPS
	}
	var err error
	controlErr := c.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), level, option, value) })
	return errors.Join(controlErr, err)
}
