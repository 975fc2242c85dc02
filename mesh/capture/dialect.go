package capture

import (
	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/xt"
	"golang.org/x/sys/unix"
)

// dialect is one way to write the two tests that some kernels have no nftables expression for. All dialects ask the
// kernel the same questions about each packet, so they capture the same connections.
type dialect struct {
	families     []nftables.TableFamily // of the tables that hold the rules with these tests
	toOwnAddress step                   // the packet's destination is an address of the pod
	hasSocket    step                   // a socket would get the packet
}

// dialects returns them in the order in which they are tried.
func dialects() []dialect {
	const matchWildcards = 1 << 1 // XT_SOCKET_NOWILDCARD: also a listener on all addresses counts
	return []dialect{{
		families:     []nftables.TableFamily{nftables.TableFamilyINet},
		toOwnAddress: is(&expr.Fib{Register: 1, FlagDADDR: true, ResultADDRTYPE: true}, native(unix.RTN_LOCAL)),
		// The value is 0 or 1. The test fails only if the lookup finds no socket.
		hasSocket: isNot(&expr.Socket{Register: 1, Key: expr.SocketKeyTransparent}, []byte{2}),
	}, {
		// The matches of iptables do not work in the family inet.
		families:     []nftables.TableFamily{nftables.TableFamilyIPv4, nftables.TableFamilyIPv6},
		toOwnAddress: step{&expr.Match{Name: "addrtype", Rev: 1, Info: &xt.AddrTypeV1{Dest: uint16(xt.AddrTypeLocal)}}},
		hasSocket:    step{&expr.Match{Name: "socket", Rev: 2, Info: &xt.Unknown{matchWildcards, 7: 0}}},
	}}
}

// inAnyDialect calls write until it succeeds, and otherwise returns the first error. A failed write must change
// nothing.
func inAnyDialect(all []dialect, write func(dialect) error) (first error) {
	for _, d := range all {
		err := write(d)
		if err == nil {
			return nil
		}
		if first == nil {
			first = err
		}
	}
	return first
}
