// Package defaultid decides whether a pod gets its Kubernetes cluster's default ID, and in which position. Issuance and
// the previews of changes both ask it, so that they cannot disagree.
package defaultid

import (
	"slices"

	"countersign.io/countersign/identity"
)

// Add returns a pod's entries together with its cluster's default entry, if no entry matches the pod or if a matching
// entry keeps the default. The default goes first if any entry asks for that, because peers that rely on the default ID
// do not know about the other entries.
//
// lookUp returns the default entry, or nil if there is none. It is called only if the default applies. Like append, Add
// may write to the array of entries.
func Add(entries []*identity.Entry, lookUp func() *identity.Entry) []*identity.Entry {
	kept, first := len(entries) == 0, false
	for _, e := range entries {
		kept, first = kept || e.KeepDefault != "", first || e.KeepDefault == identity.DefaultFirst
	}
	if !kept {
		return entries
	}

	d := lookUp()
	switch {
	case d == nil || slices.ContainsFunc(entries, func(e *identity.Entry) bool { return e.SPIFFEID == d.SPIFFEID }):
		return entries
	case first:
		return slices.Insert(entries, 0, d)
	}
	return append(entries, d)
}
