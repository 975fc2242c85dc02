package proxy

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"
)

// loopbackSource is the address from which the proxy calls a program on loopback, unless the route names another.
//
// Many programs trust 127.0.0.1 and ::1, because only processes of their own machine can use those addresses.
// PostgreSQL often asks them for no password. If the proxy called from there, every caller that an intention allows
// would get that trust.
const loopbackSource = "127.0.0.6"

// lookupFunc resolves a name as net.Resolver.LookupNetIP does.
type lookupFunc func(ctx context.Context, network, host string) ([]netip.Addr, error)

// chooseSources gives a source to each inbound route that has none and whose target is on loopback. It replaces such
// a target's name by its IPv4 address, so that no call goes to ::1.
func chooseSources(ctx context.Context, routes []*route, lookup lookupFunc) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second) // a slow resolver must not hold up the start
	defer cancel()

	for _, r := range routes {
		if r.outbound || r.in.Source.IsValid() {
			continue
		}
		addresses := loopbackAddresses(ctx, r.target.host, lookup)
		if len(addresses) == 0 {
			continue
		}

		i := slices.IndexFunc(addresses, netip.Addr.Is4)
		if i < 0 {
			return fmt.Errorf("%s would call the program from ::1, which many programs trust without a password. "+
				"Use the target 127.0.0.1:%d, or add the option source=::1 if the program does not trust that address",
				r.flag, r.target.port)
		}
		r.target.host, r.in.Source = addresses[i].String(), netip.MustParseAddr(loopbackSource)
	}
	return nil
}

// loopbackAddresses returns those addresses of host that lead to the loopback interface.
func loopbackAddresses(ctx context.Context, host string, lookup lookupFunc) []netip.Addr {
	var all []netip.Addr
	if ip, err := netip.ParseAddr(host); err == nil {
		all = append(all, ip)
	} else if strings.EqualFold(strings.TrimSuffix(host, "."), "localhost") {
		all = append(all, netip.MustParseAddr("127.0.0.1"))
	} else {
		// Names for loopback come from /etc/hosts, which needs no server. Any other name may resolve only later.
		all, _ = lookup(ctx, "ip", host)
	}

	var found []netip.Addr
	for _, ip := range all {
		ip = ip.Unmap().WithZone("")
		switch {
		case ip == netip.IPv4Unspecified(): // the kernel connects 0.0.0.0 to 127.0.0.1, and :: to ::1
			found = append(found, netip.MustParseAddr("127.0.0.1"))
		case ip.IsLoopback(), ip.IsUnspecified():
			found = append(found, ip)
		}
	}
	return found
}
