// Package egress has the namespace label that lets a strict namespace call outside the mesh, and what proxies, agents
// and members tell each other about it.
package egress

import "countersign.io/countersign/mesh"

// Label is the label of a namespace. It has an effect only in strict mode.
const Label = "countersign.io/egress"

// IsPermissive reports whether this value of Label lifts the restriction. A mistyped value fails closed.
func IsPermissive(label string) bool { return label == mesh.Permissive }

// Mode is what a namespace's labels mean for its proxies.
type Mode struct {
	Strict           bool
	PermissiveEgress bool
}

// Restricted reports whether a call to the outside needs an annotation or an intention.
func (m Mode) Restricted() bool { return m.Strict && !m.PermissiveEgress }

// ReasonNotListed is the reason in the record of a call that was denied only because egress is restricted.
const ReasonNotListed = "the destination is outside the mesh, and neither a rule nor the annotation allows it"

// Header is the gRPC metadata with which a proxy that obeys Label opens its stream to the agent's directory. Proxies up
// to 0.7.0 do not send it. It only informs "mesh status", and grants nothing.
const Header = "countersign-egress-label"

// An agent names at most MaxOldPods pods whose proxies ignore Label, each by a UID of at most MaxUIDBytes.
const (
	MaxOldPods  = 256
	MaxUIDBytes = 64
)

// Agent is what an agent that knows Label has reported.
type Agent struct {
	OldPods []string // the UIDs of the pods whose proxies ignore Label; with MaxOldPods of them, there may be more
}

// Support says which parts of an installation know Label.
type Support struct {
	Agents        map[string]*Agent // the connected ones, by ID; nil: the agent is too old to report
	OldMembers    []string          // their agents are missing from Agents
	SilentMembers []string          // likewise
}
