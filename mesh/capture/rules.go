package capture

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/kernel"
)

const (
	tableName = "countersign"
	// plainInbound holds the skipped inbound ports and the probe port.
	plainInbound, plainOutbound = "plain_inbound", "plain_outbound"
	// proxyMark is the bit of a connection's mark that says that it is the proxy's. A packet has no user ID when it
	// arrives, or when its socket has been closed.
	proxyMark = 1 << 20

	loopbackIndex = 1 // in every namespace
	statusDNAT    = 1 << 5
	flagFIN       = 0x01
	flagSYN       = 0x02
	flagRST       = 0x04
	flagPSH       = 0x08
	flagACK       = 0x10
)

// step is a test or an action. A rule ends at its first test that fails.
type step = []expr.Any

type chain struct {
	name     string
	kind     nftables.ChainType
	hook     *nftables.ChainHook
	priority *nftables.ChainPriority
	rules    [][]step // each applies only to TCP
}

// chains returns the rules. The first chain and inboundChain redirect, and see only the first packet of a connection.
// The guards see every packet afterwards, and stop TCP that was not redirected: untracked, invalid, older than the
// rules, or in the tracking entry of an earlier connection.
//
// The subflows of Multipath TCP are TCP, so each is redirected. The proxy must not listen with it, because such a
// socket does not tell its original destination. UDP and SCTP are left alone, and forwarded packets are the
// subject of forward.go.
func chains(r *request) []chain {
	var (
		accept, drop, reset = verdicts()
		proxy, program      = users(r)

		toLoopback = is(meta(expr.MetaKeyOIF), native(loopbackIndex))
		redirected = hasBit(expr.CtKeySTATUS, statusDNAT)
		invalid    = hasBit(expr.CtKeySTATE, expr.CtStateBitINVALID)
		marked     = hasBit(expr.CtKeyMARK, proxyMark)
		isReply    = is(&expr.Ct{Register: 1, Key: expr.CtKeyDIRECTION}, []byte{1})
		opens      = hasFlags(flagSYN|flagACK, flagSYN)
		answers    = hasFlags(flagSYN|flagACK, flagSYN|flagACK)
		from, to   = tcpField(0, 2), tcpField(2, 2)
	)
	var tests, loops [][]step
	for _, addr := range loopbacks() {
		family, source, destination := addressFields(addr)
		tests = append(tests, []step{
			proxy, family, is(destination, addr.AsSlice()), is(to, port(mesh.CapturedPort)), redirect(r.Outbound),
		})
		// Apart from the test, the proxy must never be redirected to itself.
		loops = append(loops,
			[]step{opens, proxy, redirected, family, isNot(source, addr.AsSlice()), is(to, port(r.Outbound)), reset})
	}
	return []chain{
		{"outbound", nftables.ChainTypeNAT, nftables.ChainHookOutput, nftables.ChainPriorityNATDest,
			append(tests, [][]step{
				{proxy, accept},
				{toLoopback, accept}, // localhost, and the pod's own addresses
				{in(to, plainOutbound), accept},
				{redirect(r.Outbound)},
			}...)},
		{"guard_outbound", nftables.ChainTypeFilter, nftables.ChainHookOutput, nftables.ChainPriorityFilter,
			append(loops, [][]step{
				// A program that takes the port of a dead proxy does not get its connections.
				{answers, program, redirected, is(from, port(r.Inbound)), drop},
				{answers, program, redirected, is(from, port(r.Outbound)), drop},
				{redirected, accept},
				// Untranslated, this would find no socket, and the reset in answer would end a healthy connection.
				{invalid, is(from, port(r.Outbound)), drop},
				{toLoopback, accept},
				{in(to, plainOutbound), accept},
				{proxy, setMark(proxyMark)},
				{proxy, accept},
				{opens, reset},
				{marked, accept},
				{isReply, in(from, plainInbound), accept},
				{hasFlags(flagRST, flagRST), accept},
				{invalid, drop},
				{reset},
			}...)},
		{"guard_inbound", nftables.ChainTypeFilter, nftables.ChainHookInput, nftables.ChainPriorityFilter, [][]step{
			{is(meta(expr.MetaKeyIIF), native(loopbackIndex)), accept},
			{redirected, accept},
			{in(to, plainInbound), accept},
			{invalid, drop}, // it may be a stray packet of a healthy connection, which a reset would end
			{opens, reset},
			{marked, accept},
			{isReply, in(from, plainOutbound), accept},
			{reset},
		}},
	}
}

func inboundChain(r *request, d dialect) chain {
	accept, _, _ := verdicts()
	return chain{
		"inbound", nftables.ChainTypeNAT, nftables.ChainHookPrerouting, nftables.ChainPriorityNATDest, [][]step{
			{in(tcpField(2, 2), plainInbound), accept},
			{d.toOwnAddress, redirect(r.Inbound)},
		},
	}
}

var errOtherPod = errors.New("cannot add the pod to the mesh, because its network namespace already has the mesh's " +
	"redirect rules for another pod. Recreate the pod, so that it gets its own network namespace")

// writeRules creates or replaces the rules in the thread's namespace, in one transaction.
//
// An empty chain is named after the pod, and the transaction fails in a table without it. So the namespace itself
// remembers its owner: across restarts of the agent, and no longer than it exists.
func writeRules(r *request, podUID string, all []dialect) error {
	table := &nftables.Table{Family: nftables.TableFamilyINet, Name: tableName}
	owner := &nftables.Chain{Table: table, Name: "pod_" + podUID}
	err := inAnyDialect(all, func(d dialect) error {
		err := commit(r, d, table, func(c *nftables.Conn) {
			c.CreateTable(table)
			c.AddChain(owner)
		})
		if !errors.Is(err, unix.EEXIST) {
			return err
		}
		// The chains stay hooked. A packet could slip between an old chain and a new one.
		err = commit(r, d, table, func(c *nftables.Conn) {
			c.FlushChain(owner)
			c.FlushTable(table)
		})
		if errors.Is(err, unix.ENOENT) { // or the kernel lacks this dialect, and the next one succeeds
			return errOtherPod
		}
		return err
	})
	if err != nil && !errors.Is(err, errOtherPod) {
		return fmt.Errorf("cannot write the nftables rules (%.200v). The node's kernel needs nf_tables for the "+
			"family inet, with nft_chain_nat, nft_redir, nft_ct, nft_reject_inet, and nft_fib_inet or nft_compat "+
			"with xt_addrtype. To see what is missing, run: `countersign check`", err)
	}
	return err
}

// writeExtras adds the tables that make the proxy less visible to programs, and returns what the pod has to do without.
//
// None of them protects the pod's own programs, so a kernel that lacks one still runs the mesh. Each is a table of its
// own also because it then outlasts a rewrite of the main table, so what a proxy has found here stays for the life of
// the pod.
func writeExtras(r *request, all []dialect) (lacks kernel.Features, err error) {
	for _, extra := range []struct {
		needs kernel.Features
		err   error
	}{
		{kernel.SourceNAT, replaceTable("source", sourceChains(r))},
		{kernel.SocketLookup, inAnyDialect(all, func(d dialect) error { return writeClosedTable(r, d) })},
		{kernel.Forwarding, writeForwardTable(r)},
		{kernel.Balancing, replaceTable("balancing", balancingChains(r))},
		{kernel.Queue, writeHoldTable(r)},
	} {
		if extra.err != nil {
			lacks, err = lacks|extra.needs, errors.Join(err, fmt.Errorf("%s: %.200v", extra.needs, extra.err))
		}
	}
	return lacks, err
}

func writeClosedTable(r *request, d dialect) error {
	c := &nftables.Conn{}
	for _, family := range d.families {
		table := c.AddTable(&nftables.Table{Family: family, Name: tableName + "_closed"})
		c.FlushTable(table)
		if err := addPortSets(c, table, r.SkipInbound, nil); err != nil {
			return err
		}
		addChains(c, table, closedPortChains(r, d))
	}
	return c.Flush()
}

// closedPortChains refuses an inbound connection to a port on which nothing listens, before the proxy can accept it.
func closedPortChains(r *request, d dialect) []chain {
	accept, drop, reset := verdicts()
	opens := hasFlags(flagSYN|flagACK, flagSYN)
	return []chain{
		{"inbound", nftables.ChainTypeFilter, nftables.ChainHookPrerouting, nftables.ChainPriorityRaw, [][]step{
			{is(meta(expr.MetaKeyIIF), native(loopbackIndex)), accept},
			{opens, d.hasSocket, accept},
			// A container inside the pod may get such a port by NAT alone. Otherwise the kernel refuses it.
			{opens, in(tcpField(2, 2), plainInbound), accept},
			// The kubelet's probes wait for a proxy that is being restarted. A refusal would restart the program.
			{opens, d.toOwnAddress, is(tcpField(2, 2), port(r.Probe)), drop},
			// The main table would drop a reset from the outbound port. The proxy refuses that port itself.
			{opens, d.toOwnAddress, isNot(tcpField(2, 2), port(r.Outbound)), reset},
		}},
	}
}

// replaceTable creates or replaces one of the extra tables in one transaction.
func replaceTable(suffix string, chains []chain, sets ...nftables.Set) error {
	c := &nftables.Conn{}
	table := c.AddTable(&nftables.Table{Family: nftables.TableFamilyINet, Name: tableName + "_" + suffix})
	c.FlushTable(table)
	for _, set := range sets {
		set.Table = table
		if err := c.AddSet(&set, nil); err != nil {
			return err
		}
	}
	return flushChains(c, table, chains)
}

// commit writes the main table. If the dialect does not work in its family, the inbound chain goes into tables of the
// same name in the dialect's families.
func commit(r *request, d dialect, main *nftables.Table, begin func(*nftables.Conn)) error {
	c := &nftables.Conn{} // Flush opens a socket on this thread, and closes it
	begin(c)
	plain := append(slices.Clone(r.SkipInbound), r.Probe)
	if err := addPortSets(c, main, plain, r.SkipOutbound); err != nil {
		return err
	}
	for _, family := range d.families {
		table := main
		if family != main.Family {
			table = c.AddTable(&nftables.Table{Family: family, Name: main.Name})
			c.FlushTable(table)
			if err := addPortSets(c, table, plain, nil); err != nil {
				return err
			}
		}
		addChains(c, table, []chain{inboundChain(r, d)})
	}
	return flushChains(c, main, chains(r))
}

// addPortSets creates or replaces the sets plainInbound and plainOutbound.
func addPortSets(c *nftables.Conn, table *nftables.Table, inbound, outbound []uint16) error {
	for i, s := range []struct {
		name  string
		ports []uint16
	}{{plainInbound, inbound}, {plainOutbound, outbound}} {
		set := &nftables.Set{Table: table, ID: uint32(i + 1), Name: s.name, KeyType: nftables.TypeInetService}
		if err := c.AddSet(set, nil); err != nil {
			return err
		}
		c.FlushSet(set)
		var elements []nftables.SetElement
		for _, p := range slices.Compact(slices.Sorted(slices.Values(s.ports))) {
			elements = append(elements, nftables.SetElement{Key: port(p)})
		}
		if len(elements) > 0 {
			if err := c.SetAddElements(set, elements); err != nil {
				return err
			}
		}
	}
	return nil
}

// flushChains adds the chains, and commits the transaction.
func flushChains(c *nftables.Conn, table *nftables.Table, chains []chain) error {
	addChains(c, table, chains)
	return c.Flush()
}

func addChains(c *nftables.Conn, table *nftables.Table, chains []chain) {
	tcp := is(meta(expr.MetaKeyL4PROTO), []byte{unix.IPPROTO_TCP})
	for _, ch := range chains {
		added := c.AddChain(&nftables.Chain{
			Table: table, Name: ch.name, Type: ch.kind, Hooknum: ch.hook, Priority: ch.priority,
		})
		for _, rule := range ch.rules {
			c.AddRule(&nftables.Rule{Table: table, Chain: added, Exprs: slices.Concat(tcp, slices.Concat(rule...))})
		}
	}
}

// The functions below build steps. Every value passes through register 1.

func native(n uint32) []byte { return binary.NativeEndian.AppendUint32(nil, n) }
func port(p uint16) []byte   { return binary.BigEndian.AppendUint16(nil, p) }

func meta(key expr.MetaKey) expr.Any { return &expr.Meta{Register: 1, Key: key} }

func verdicts() (accept, drop, reset step) {
	return step{&expr.Verdict{Kind: expr.VerdictAccept}}, step{&expr.Verdict{Kind: expr.VerdictDrop}},
		step{&expr.Reject{Type: unix.NFT_REJECT_TCP_RST}}
}

// users returns the tests for a packet's sender. Both fail for a packet whose socket has been closed.
func users(r *request) (proxy, program step) {
	return is(meta(expr.MetaKeySKUID), native(r.UID)), isNot(meta(expr.MetaKeySKUID), native(r.UID))
}

func tcpField(offset, size uint32) expr.Any {
	return &expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: offset, Len: size}
}

// addressFields returns the test for addr's family, and the addresses in that family's header.
func addressFields(addr netip.Addr) (family step, source, destination expr.Any) {
	number, offset, size := byte(unix.NFPROTO_IPV4), uint32(12), uint32(4)
	if addr.Is6() {
		number, offset, size = unix.NFPROTO_IPV6, 8, 16
	}
	return is(meta(expr.MetaKeyNFPROTO), []byte{number}),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: offset, Len: size},
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: offset + size, Len: size}
}

func is(load expr.Any, value []byte) step {
	return step{load, &expr.Cmp{Register: 1, Op: expr.CmpOpEq, Data: value}}
}

func isNot(load expr.Any, value []byte) step {
	return step{load, &expr.Cmp{Register: 1, Op: expr.CmpOpNeq, Data: value}}
}

func in(load expr.Any, set string) step {
	return step{load, &expr.Lookup{SourceRegister: 1, SetName: set}}
}

func bitwise(and, xor []byte) expr.Any {
	return &expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: uint32(len(and)), Mask: and, Xor: xor}
}

func hasBit(key expr.CtKey, bit uint32) step {
	return append(step{&expr.Ct{Register: 1, Key: key}}, isNot(bitwise(native(bit), native(0)), native(0))...)
}

func hasFlags(mask, want byte) step {
	return append(step{tcpField(13, 1)}, is(bitwise([]byte{mask}, []byte{0}), []byte{want})...)
}

func flagsAreNot(mask, unwanted byte) step {
	return append(step{tcpField(13, 1)}, isNot(bitwise([]byte{mask}, []byte{0}), []byte{unwanted})...)
}

func setMark(bit uint32) step {
	return step{
		&expr.Ct{Register: 1, Key: expr.CtKeyMARK}, bitwise(native(^bit), native(bit)),
		&expr.Ct{Register: 1, Key: expr.CtKeyMARK, SourceRegister: true},
	}
}

func redirect(to uint16) step {
	return step{&expr.Immediate{Register: 1, Data: port(to)}, &expr.Redir{RegisterProtoMin: 1}}
}
