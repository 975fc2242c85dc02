// Package kernel names what the mesh needs of a node's kernel. An agent finds out what is missing, and a member puts
// that into words, so no agent's text reaches an operator.
package kernel

import "strings"

// Features is a set of kernel features. Agents send it, so a bit never changes its meaning.
type Features uint32

// Without one of these, no pod of the mesh starts.
const (
	Capture Features = 1 << iota // the main table was refused, and none of the next five is the reason
	Tables
	Redirect
	Tracking
	Reject
	AddressType

	Required = Capture | Tables | Redirect | Tracking | Reject | AddressType
)

// Without one of these, the mesh works, and programs notice more of it.
const (
	SourceNAT Features = 1 << (8 + iota)
	SocketLookup
	Forwarding
	Balancing
	Queue
)

const noStart = "mesh pods cannot start"

var descriptions = []struct {
	feature       Features
	needs, effect string
}{
	{Capture, "support for the mesh's nftables rules (the agent's log has the error)", noStart},
	{Tables, "nf_tables for the family inet", noStart},
	{Redirect, "nft_chain_nat or nft_redir", noStart},
	{Tracking, "nft_ct or CONFIG_NF_CONNTRACK_MARK", noStart},
	{Reject, "nft_reject_inet", noStart},
	{AddressType, "both nft_fib_inet and its substitute, nft_compat with xt_addrtype", noStart},
	{SourceNAT, "nft_nat", "programs see their own pod's address as the caller's"},
	{SocketLookup, "both nft_socket and its substitute, nft_compat with xt_socket",
		"callers can connect to ports on which nothing listens"},
	{Forwarding, "the nftables features of Linux 5.4", "containers nested inside a strict pod can bypass the proxy"},
	{Balancing, "nft_redir", "a CNI plugin that load-balances at the socket level cannot be detected"},
	{Queue, "nft_limit, nfnetlink_queue, nf_conntrack_netlink, or both nft_queue and xt_NFQUEUE",
		"connect() succeeds before the destination is reached"},
}

// String says what a kernel without these features lacks, and with what effect.
func (f Features) String() string {
	var parts []string
	for _, d := range descriptions {
		if f&d.feature != 0 {
			parts = append(parts, "the kernel lacks "+d.needs+", so "+d.effect)
			f &^= d.feature
		}
	}
	if f != 0 {
		parts = append(parts, "the kernel lacks a feature that a newer agent uses (see the agent's log for its name)")
	}
	return strings.Join(parts, "; ")
}
