package mesh

// This file has the namespace label that lets a strict namespace call outside the mesh.

// EgressLabel is the label of a namespace. It has an effect only in strict mode.
const EgressLabel = "countersign.io/egress"

// IsPermissiveEgress reports whether this value of the label lifts the restriction. A mistyped value fails closed.
func IsPermissiveEgress(label string) bool { return label == Permissive }

// NamespaceMode is what a namespace's labels mean for its proxies.
type NamespaceMode struct {
	Strict           bool
	PermissiveEgress bool
}

// Restricted reports whether a call to the outside needs an annotation or an intention.
func (m NamespaceMode) Restricted() bool { return m.Strict && !m.PermissiveEgress }

// ReasonNotListed is the reason in the record of a call that was denied only because egress is restricted.
const ReasonNotListed = "the destination is outside the mesh, and neither a rule nor the annotation allows it"
