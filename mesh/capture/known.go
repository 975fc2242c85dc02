package capture

import (
	"fmt"
	"net/netip"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

// This file keeps the agent off the path of a connection to a destination that is known to be up. The kernel learns
// and forgets those destinations from the proxy's packets, so it needs no agent, and works with a proxy of any release.
// In the same way it learns which destinations are dead, so that it can refuse them while the agent is away.

const (
	// knownFor is how long a destination stays known after the last connection to it began.
	knownFor = 10 * time.Minute
	// deadFor is how long a destination stays dead after the last dial, unless it accepts.
	deadFor = 10 * time.Minute
	// acceptedFor exceeds the time that the proxy takes to begin the dial for a connection that it has accepted.
	acceptedFor = time.Minute
	maxKnown    = 1 << 14 // in each IP family; connections to further destinations are held

	// The bits of the mark of a program's connection.
	knownMark  = 1 << 22 // its destination is known
	silentMark = 1 << 23 // the proxy has passed on neither data from the destination nor its end
	deadMark   = 1 << 24 // its destination is dead

	statusAssured   = 1 << 2 // the connection's handshake is complete
	statusConfirmed = 1 << 3 // an earlier packet of the connection has been sent
)

// destinationSets returns the sets of one IP family. They hold addresses and ports as programs dial them.
func destinationSets(loopback netip.Addr) (known, accepted, dead nftables.Set) {
	family, address := uint32(4), nftables.TypeIPAddr
	if loopback.Is6() {
		family, address = 6, nftables.TypeIP6Addr
	}
	set := func(id uint32, name string, timeout time.Duration) nftables.Set {
		return nftables.Set{
			ID: id + family, Name: fmt.Sprint(name, family),
			KeyType: nftables.MustConcatSetType(address, nftables.TypeInetService),
			Dynamic: true, HasTimeout: true, Timeout: timeout, Size: maxKnown,
		}
	}
	return set(10, "known", knownFor), set(20, "accepted", acceptedFor), set(30, "dead", deadFor)
}

// knownChains marks the connections to known destinations. Both chains see the address that the program dialled: the
// first runs before the redirect, and the second after it has been undone for a reply.
//
// A destination becomes known when a program's connection to it reaches the proxy. It is forgotten when the proxy
// resets such a connection without an answer, or has to repeat its own SYN. A later reset says nothing of the next
// connect. The proxy's dials alone would not do: it refuses some destinations without one, and reaches an import at
// another address.
//
// It is also forgotten when a handshake with it ends in a reset, from either side. A health check may reset its
// connection before the proxy can, or even before the proxy hears of it. It would otherwise keep a dead destination
// known for ever.
//
// A destination is dead from the proxy's first SYN until it accepts. That covers a refusal, an ICMP error and silence.
// The dial for a connection that the proxy has accepted makes nothing dead, so one failing pod cannot take its whole
// Service away.
//
// The proxy does not hear of a connect that the kernel refuses, so it finds a server that has started by dialling on
// its own (Proxy.Redial). The refusals must not depend on those dials, because a proxy makes none if it has restarted
// or the agent hangs. One accepted connect would then end the refusals for as long as the client keeps calling.
func knownChains(r *request) []chain {
	var (
		accept, _, _   = verdicts()
		proxy, program = users(r)

		repeated = hasBit(expr.CtKeySTATUS, statusConfirmed)
		halfOpen = append(step{&expr.Ct{Register: 1, Key: expr.CtKeySTATUS}},
			is(bitwise(native(statusAssured), native(0)), native(0))...)
		isReply = is(&expr.Ct{Register: 1, Key: expr.CtKeyDIRECTION}, []byte{1})
		stray   = hasBit(expr.CtKeySTATE, expr.CtStateBitINVALID|expr.CtStateBitUNTRACKED)
		mark    = &expr.Ct{Register: 1, Key: expr.CtKeyMARK}
		heard   = step{mark, bitwise(native(^uint32(silentMark)), native(0)),
			&expr.Ct{Register: 1, Key: expr.CtKeyMARK, SourceRegister: true}}
	)
	var abandoned, handshakes [][]step
	dials := [][]step{{flagsAreNot(flagSYN|flagACK, flagSYN), accept}}
	replies := [][]step{
		// Anybody can send a packet that belongs to no connection. It has no mark and no direction, so it would pass
		// the next two rules, and this chain may see it before the guards drop it.
		{stray, accept},
		{{mark}, is(bitwise(native(silentMark), native(0)), native(0)), accept},
		{is(&expr.Ct{Register: 1, Key: expr.CtKeyDIRECTION}, []byte{0}), accept},
		{flagsAreNot(flagPSH|flagFIN, 0), heard, accept},
	}
	for _, addr := range loopbacks() {
		known, accepted, dead := destinationSets(addr)
		family, source, destination := addressFields(addr)
		key := func(address expr.Any, portOffset uint32) step {
			return step{address, &expr.Payload{
				DestRegister: unix.NFT_REG32_00 + uint32(addr.BitLen())/32, // what follows the address
				Base:         expr.PayloadBaseTransportHeader, Offset: portOffset, Len: 2,
			}}
		}
		change := func(set nftables.Set, operation uint32) step {
			return step{&expr.Dynset{SrcRegKey: 1, SetName: set.Name, SetID: set.ID, Operation: operation}}
		}
		isIn := func(set nftables.Set, want bool) step {
			return step{&expr.Lookup{SourceRegister: 1, SetName: set.Name, SetID: set.ID, Invert: !want}}
		}
		from, to := key(source, 0), key(destination, 2)
		forget := change(known, dynsetDelete)
		abandoned = append(abandoned, []step{hasFlags(flagRST, flagRST), halfOpen, family, to, forget})
		handshakes = append(handshakes,
			[]step{hasFlags(flagRST, flagRST), halfOpen, family, from, forget},
			[]step{hasFlags(flagSYN|flagACK, flagSYN|flagACK), isReply, family, from,
				change(dead, dynsetDelete), change(accepted, unix.NFT_DYNSET_OP_UPDATE)})
		dials = append(dials,
			[]step{program, family, to, isIn(known, true), setMark(knownMark)},
			[]step{program, family, to, isIn(dead, true), setMark(deadMark)},
			[]step{proxy, repeated, family, to, forget, accept},
			[]step{proxy, family, to, isIn(accepted, false), change(dead, unix.NFT_DYNSET_OP_UPDATE)})
		replies = append(replies,
			[]step{hasFlags(flagSYN, flagSYN), family, from, change(known, unix.NFT_DYNSET_OP_UPDATE)},
			[]step{hasFlags(flagRST, flagRST), family, from, forget})
	}
	dials, replies = append(abandoned, dials...), append(handshakes, replies...)
	return []chain{
		{"dials", nftables.ChainTypeFilter, nftables.ChainHookOutput, nftables.ChainPriorityMangle, dials},
		{"replies", nftables.ChainTypeFilter, nftables.ChainHookInput, nftables.ChainPriorityFilter, replies},
	}
}
