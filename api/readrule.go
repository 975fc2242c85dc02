package api

import (
	"errors"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
)

// ReadRule returns a rule for enforcing. If it fails, the whole set is unusable, because the rule may be a deny.
func ReadRule(td spiffeid.TrustDomain, w *meshv1.Intention) (*identity.Intention, error) {
	if hasUnknownFields(w) {
		return nil, errors.New("the intention (mesh access rule) uses a condition that only a newer release supports")
	}
	r, err := identity.NormalizeIntention(td, IntentionFromWire(w))
	return &r, err
}

// hasUnknownFields reports whether a rule says more than this release reads. Without it, an allow might allow more.
func hasUnknownFields(w *meshv1.Intention) bool {
	n := len(w.ProtoReflect().GetUnknown())
	for _, m := range w.GetHttp() {
		n += len(m.ProtoReflect().GetUnknown())
		for _, h := range m.GetHeaders() {
			n += len(h.ProtoReflect().GetUnknown())
		}
	}
	return n > 0
}
