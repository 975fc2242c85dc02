package capture

import (
	"encoding/binary"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/xt"
	"golang.org/x/sys/unix"
)

const (
	queueNumber = 4810 // each network namespace has its own queues
	// holdsPerSecond bounds the work that a pod can cause the agent. Further connections are not held.
	holdsPerSecond = 1000
	// unanswered is the set of the sequence numbers of the SYNs that were queued lately.
	unanswered = "unanswered"
	// verdictMark plus a verdict is the mark that the agent gives a SYN. Unless the verdict accepts the SYN, the agent
	// sends it through the chain again.
	verdictMark = 0x63730000
	// noVerdictMark is the mark of a SYN that needs a verdict, until it gets one.
	noVerdictMark = verdictMark + 0xff

	dynsetDelete = 2 // NFT_DYNSET_OP_DELETE
)

// writeHoldTable makes the SYN of a program wait in an NFQUEUE, between the redirect and the proxy's listener, unless
// its destination is known to be up.
//
// The queue only delays or refuses. A SYN passes as if there were none if nobody has bound the queue, if it is full,
// or if the SYN before it got no verdict. That is why the queue is not in the output hook, where the packet still has
// its original destination: TCP does not retransmit a packet that waits there.
//
// Such a SYN is still refused if its destination is dead. Otherwise the proxy would accept it, and a client that
// relies on the failure would not go on to its next address, as from IPv6 to IPv4.
func writeHoldTable(r *request) error {
	const bypass = 1
	// Kernels have the target of iptables, the expression of nftables, or both. The target's options are the queue, the
	// number of queues, and flags.
	var options xt.Unknown
	for _, value := range []uint16{queueNumber, 1, bypass, 0} {
		options = binary.NativeEndian.AppendUint16(options, value)
	}
	sets := []nftables.Set{{
		ID: 1, Name: unanswered, KeyType: nftables.TypeMark, // any type of four bytes
		Dynamic: true, HasTimeout: true, Timeout: 3 * time.Second, Size: 16 * holdsPerSecond,
	}}
	for _, addr := range loopbacks() {
		known, accepted, dead := destinationSets(addr)
		sets = append(sets, known, accepted, dead)
	}
	var err error
	for _, queue := range []expr.Any{
		&expr.Target{Name: "NFQUEUE", Rev: 3, Info: &options},
		&expr.Queue{Num: queueNumber, Total: 1, Flag: expr.QueueFlagBypass},
	} {
		if err = replaceTable("hold", append(knownChains(r), holdChains(r, queue)...), sets...); err == nil {
			break
		}
	}
	return err
}

func holdChains(r *request, queue expr.Any) []chain {
	var (
		accept, drop, reset = verdicts()

		unreachable = step{&expr.Reject{Type: unix.NFT_REJECT_ICMPX_UNREACH, Code: unix.NFT_REJECT_ICMPX_HOST_UNREACH}}
		sequence    = tcpField(4, 4)
		noVerdict   = step{&expr.Immediate{Register: 1, Data: native(noVerdictMark)},
			&expr.Meta{Register: 1, Key: expr.MetaKeyMARK, SourceRegister: true}}
	)
	got := func(verdict byte) step { return is(meta(expr.MetaKeyMARK), native(verdictMark+uint32(verdict))) }
	change := func(operation uint32) step {
		return step{sequence, &expr.Dynset{SrcRegKey: 1, SetName: unanswered, SetID: 1, Operation: operation}}
	}
	rules := [][]step{
		{flagsAreNot(flagSYN|flagACK, flagSYN), accept},
		{isNot(meta(expr.MetaKeyIIF), native(loopbackIndex)), accept},
		{isNot(tcpField(2, 2), port(r.Outbound)), accept},
		{hasBit(expr.CtKeySTATUS, statusDNAT), setMark(silentMark)},
		{got(verdictPending), change(dynsetDelete)},
		{got(verdictPending), drop},
		{got(verdictRefuse), reset},
		{got(verdictUnreachable), unreachable},
		{hasBit(expr.CtKeyMARK, knownMark), accept},
		{in(sequence, unanswered), noVerdict, accept},
	}
	for _, addr := range loopbacks() {
		family, source, _ := addressFields(addr)
		rules = append(rules, []step{family, is(source, addr.AsSlice()), accept}) // the proxy's test
	}
	rules = append(rules, []step{
		hasBit(expr.CtKeySTATUS, statusDNAT),
		{&expr.Limit{Rate: holdsPerSecond, Unit: expr.LimitTimeSecond, Burst: holdsPerSecond}},
		change(unix.NFT_DYNSET_OP_ADD), noVerdict, {queue},
	})
	// A packet that bypasses the queue skips the rest of its chain.
	afterHold := new(*nftables.ChainPriorityFilter + 1)
	return []chain{
		{"hold", nftables.ChainTypeFilter, nftables.ChainHookInput, nftables.ChainPriorityFilter, rules},
		{"refuse_dead", nftables.ChainTypeFilter, nftables.ChainHookInput, afterHold, [][]step{
			{is(meta(expr.MetaKeyMARK), native(noVerdictMark)), hasBit(expr.CtKeyMARK, deadMark), reset},
		}},
	}
}
