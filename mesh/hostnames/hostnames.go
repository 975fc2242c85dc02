// Package hostnames resolves the DNS names that a pod may call outside the mesh, and says how traffic records show
// them.
package hostnames

import (
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
)

// ReasonNoAddress is the reason in the record of a call that was denied although the pod lists its host.
const ReasonNoAddress = "the host name has no address that the pod may call"

// ReasonOtherAddress is the reason in the record of a call that strict mode denies or would deny, if the proxy has
// compared its address with the names that the pod lists for the port.
const ReasonOtherAddress = "no listed host name has this address, so only permissive mode allows it"

// ReasonHasAddress, followed by an IP address, is the reason in the record of a call that an exact name has allowed. It
// links the name to the calls that were recorded by address before the pod listed it.
const ReasonHasAddress = "the listed host name has the address "

// Peer returns a host name as the peer of a traffic record. The final dot tells it from SERVICE.NAMESPACE, so the
// record needs no further field.
func Peer(name string) string { return name + "." }

// FromPeer is the inverse of Peer. It returns false for every other kind of peer.
func FromPeer(peer string) (name string, ok bool) {
	if !strings.HasSuffix(peer, ".") {
		return "", false
	}
	return mesh.ParseHostName(peer)
}

// IsHostOrAddress reports whether the flow's peer is a host name or an address. One program can call any number of
// those, as a crawler does, so they must not crowd workloads and Services out of the records.
func IsHostOrAddress(f *identity.Flow) bool {
	_, isHost := FromPeer(f.Peer)
	return isHost || f.PeerIsAddress()
}
