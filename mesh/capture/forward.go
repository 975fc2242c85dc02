package capture

import (
	"context"
	"fmt"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"countersign.io/countersign/mesh"
)

const (
	// refusedProtocols holds TCP while the pod is strict. It is empty under a proxy that does not know of it.
	refusedProtocols = "refused_protocols"

	dnsPort = 53

	metaInputKind, metaOutputKind expr.MetaKey = 26, 27 // NFT_META_IIFKIND and NFT_META_OIFKIND
)

// modeAddress is what the proxy dials to tell the rules its mode.
func modeAddress(strict bool) netip.Addr {
	if strict {
		return netip.AddrFrom4([4]byte{127, 0, 0, 3})
	}
	return netip.AddrFrom4([4]byte{127, 0, 0, 4})
}

// SetStrict makes the pod refuse, or pass again, the TCP that it forwards: that of containers and virtual machines
// inside it, which no proxy sees. It needs no agent, and holds until the next call, even if the proxy ends.
//
// Only the user who called Request can do that, and the proxy's outbound listener must be serving. It fails if the
// namespace lacks the rules.
func SetStrict(ctx context.Context, strict bool) error {
	ctx, cancel := context.WithTimeout(ctx, testTimeout)
	defer cancel()
	if err := testAddress(ctx, netip.AddrPortFrom(modeAddress(strict), mesh.CapturedPort)); err != nil {
		return fmt.Errorf("cannot set the mTLS mode for containers or VMs nested in this pod: %w", err)
	}
	return nil
}

// writeForwardTable keeps the mode that the proxy has set.
func writeForwardTable(r *request) error {
	c := &nftables.Conn{}
	table := c.AddTable(&nftables.Table{Family: nftables.TableFamilyINet, Name: tableName + "_forward"})
	c.FlushTable(table)
	// No element expires. Without HasTimeout, some kernels would never free one that a rule has deleted.
	if err := c.AddSet(&nftables.Set{
		Table: table, ID: 3, Name: refusedProtocols, KeyType: nftables.TypeInetProto,
		Dynamic: true, HasTimeout: true, Size: 1024,
	}, nil); err != nil {
		return err
	}
	if err := addPortSets(c, table, r.SkipInbound, append(slices.Clone(r.SkipOutbound), dnsPort)); err != nil {
		return err
	}
	return flushChains(c, table, forwardChains(r))
}

// forwardChains refuses rather than redirects. A pod may route for others, as a VPN does, and the proxy would give them
// the pod's identity.
func forwardChains(r *request) []chain {
	var (
		accept, _, reset = verdicts()
		proxy, _         = users(r)

		protocol = meta(expr.MetaKeyL4PROTO)
		dialled  = &expr.Ct{Register: 1, Key: expr.CtKeyPROTODST} // of the original direction
		bridge   = []byte("bridge\x00")

		modes [][]step
	)
	for _, mode := range []struct {
		strict    bool
		operation uint32
	}{{true, unix.NFT_DYNSET_OP_ADD}, {false, dynsetDelete}} {
		addr := modeAddress(mode.strict)
		family, _, destination := addressFields(addr)
		modes = append(modes, []step{
			proxy, family, is(destination, addr.AsSlice()), is(tcpField(2, 2), port(mesh.CapturedPort)),
			{protocol, &expr.Dynset{SrcRegKey: 1, SetName: refusedProtocols, SetID: 3, Operation: mode.operation}},
			redirect(r.Outbound),
		})
	}
	return []chain{
		{"mode", nftables.ChainTypeNAT, nftables.ChainHookOutput, nftables.ChainPriorityNATDest, modes},
		{"forward", nftables.ChainTypeFilter, nftables.ChainHookForward, nftables.ChainPriorityFilter, [][]step{
			{is(meta(metaInputKind), bridge), is(meta(metaOutputKind), bridge), accept}, // it stays in the pod
			{hasBit(expr.CtKeySTATUS, statusDNAT), in(dialled, plainInbound), accept},   // a published port
			{in(dialled, plainOutbound), accept},
			{in(protocol, refusedProtocols), reset},
		}},
	}
}
