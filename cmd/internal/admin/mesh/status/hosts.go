package status

import (
	"net/netip"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/hostnames"
)

// This file judges the destinations outside the cluster that have DNS names.

const calledByName = "a listed host name has this address"

// hostCalls is what the proxies have found out about addresses, by caller, address and port.
type hostCalls struct {
	names  map[route][]string // the exact names that had the address
	others map[route]bool     // at some call, no listed name had it

	addresses map[route][]netip.Addr // the inverse of names
}

func newHostCalls(traffic []identity.Traffic) hostCalls {
	calls := hostCalls{names: map[route][]string{}, others: map[route]bool{}, addresses: map[route][]netip.Addr{}}
	for _, t := range traffic {
		if t.Reason == hostnames.ReasonOtherAddress {
			calls.others[route{from: t.To, peer: t.Peer, port: t.Port}] = true
		}
		name, isHost := hostnames.FromPeer(t.Peer)
		if address, ok := strings.CutPrefix(t.Reason, hostnames.ReasonHasAddress); ok && isHost {
			at := route{from: t.To, peer: address, port: t.Port}
			calls.names[at] = append(calls.names[at], name)

			at.peer = t.Peer
			addr, _ := netip.ParseAddr(address) // No range contains an invalid one.
			calls.addresses[at] = append(calls.addresses[at], addr)
		}
	}
	return calls
}

// listedHosts leaves out what is not valid, because the advice repeats the rest.
func (h holder) listedHosts() (out []mesh.OutsideHost) {
	for _, text := range h.OutsideHosts {
		var host mesh.OutsideHost
		if host.UnmarshalText([]byte(text)) == nil {
			out = append(out, host)
		}
	}
	return out
}

// listsHost reports whether the workload lists the call's host name, or a name that the caller's proxy has resolved to
// the call's address. A wildcard does not count for an address, because the call may have been for another site there.
func (x *index) listsHost(h holder, c *Call) bool {
	if name, isHost := hostnames.FromPeer(c.To); isHost {
		return slices.ContainsFunc(h.listedHosts(), func(l mesh.OutsideHost) bool { return l.Matches(name, c.Port) })
	}

	at := route{from: c.FromID, peer: c.To, port: c.Port}
	return !x.hosts.others[at] && slices.ContainsFunc(h.listedHosts(), func(l mesh.OutsideHost) bool {
		return l.Port == c.Port && slices.Contains(x.hosts.names[at], l.Name)
	})
}

// listsRangeOfHost reports whether the workload lists the addresses of the call's host name. The record has no address,
// so this is known only if later calls have passed, and the workload lists whatever may have let them.
func (x *index) listsRangeOfHost(h holder, c *Call, callers []holder) bool {
	own := h.listedOthers()
	// If a name has allowed the later calls, its annotation may have been rolled back to an unrelated range.
	for _, addr := range x.hosts.addresses[route{from: c.FromID, peer: c.To, port: c.Port}] {
		to := netip.AddrPortFrom(addr, c.Port)
		if !slices.ContainsFunc(own, func(o mesh.Outside) bool { return o.Matches(to, nil) }) {
			return false
		}
	}

	lacked := func(o mesh.Outside) bool { return c.mayBeInRange(o) && !slices.Contains(own, o) }
	listsNoMore := func(other holder) bool {
		return !x.listsHost(other, c) && !slices.ContainsFunc(other.listedOthers(), lacked)
	}

	_, isHost := hostnames.FromPeer(c.To)
	return isHost && c.hasPassedSince() && slices.ContainsFunc(own, c.mayBeInRange) && all(callers, listsNoMore)
}

// hostNotes says how to get past the calls by address that a name, listed since, may or may not cover.
func (x *index) hostNotes(n *Namespace) []string {
	var callers []string
	for _, c := range unsettled(n.Outside, n.Egress == Restricted) {
		listsPort := func(h holder) bool {
			return slices.ContainsFunc(h.listedHosts(), func(l mesh.OutsideHost) bool { return l.Port == c.Port })
		}
		unnamed := isAddress(c.To) || c.To == identity.Folded
		if unnamed && all(x.outsideCallers(n, c), listsPort) {
			callers = append(callers, c.From)
		}
	}
	return about(callers, noteOfOtherAddresses)
}
