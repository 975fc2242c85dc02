// Package egress has the namespace label that lets a strict namespace call outside the mesh.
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
