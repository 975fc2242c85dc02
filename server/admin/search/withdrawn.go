package search

import (
	"strconv"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// revisionKey is the detail of an SVID's event that has the revision of the state from which it was issued.
const revisionKey = "revision"

// whyWithdrawn says why the SVID of an audit record is no longer accepted, apart from its expiry, or returns "".
func (s *Service) whyWithdrawn(id string, e *adminv1.Event) string {
	if s.isRevoked(id, e) {
		return "revoked"
	}

	signer := signerOf(e, s.cfg.State.Authorities())
	switch {
	case signer == nil || signer.State != identity.AuthorityRevoked:
		return ""
	case len(signer.Roots) > 0: // an upstream's root may well have stayed
		return "revoked"
	}
	return "root removed"
}

func (s *Service) isRevoked(text string, e *adminv1.Event) bool {
	set, issued := s.cfg.State.Revocations(), e.Time.AsTime()
	id, err := spiffeid.FromString(text)
	if err != nil || set.Len() == 0 {
		return false
	}

	svid := revocation.SVID{ID: id, Issued: issued.Add(-identity.Backdate), Mark: markOf(e, set), Own: true}
	svid.Serial, _ = revocation.ParseSerial(e.Serial) // a JWT has none
	if svid.Serial[0] != 0 {                          // see identity.BasisOfSerial
		svid.Basis = identity.Basis(svid.Serial[:len(svid.Basis)])
	}
	if set.Covers(&svid, s.cfg.Now()) != nil {
		return true
	}

	// The revocation of an agent covers what came through it.
	agent, err := spiffeid.FromString(e.Who)
	if err != nil || identity.RoleOf(agent) != identity.RoleAgent {
		return false
	}
	return set.Covers(&revocation.SVID{ID: agent, Issued: svid.Issued, Mark: svid.Mark, Own: true}, s.cfg.Now()) != nil
}

// markOf works out the mark of an SVID, because its audit record does not have that. Workloads replace a revoked SVID
// within the same second, so the time serves only for records that name no revision.
func markOf(e *adminv1.Event, set *revocation.Set) (mark revocation.Mark) {
	revision, _ := strconv.ParseUint(e.Details[revisionKey], 10, 64)
	for r := range set.All() {
		known := r.LogIndex() <= revision
		if revision == 0 {
			known = r.Upstream == nil && !r.Deleted && r.Serial.IsZero() && r.At.Before(e.Time.AsTime())
		}
		if known {
			mark = max(mark, r.Revision)
		}
	}
	return mark
}

// signerOf returns the authority that was active when the SVID was issued, or nil. Only a JWT's record names it.
func signerOf(e *adminv1.Event, all []identity.Authority) (signer *identity.Authority) {
	kind := identity.AuthorityX509
	if strings.HasSuffix(e.Action, ".jwt") || strings.HasSuffix(e.Action, ".wit") {
		kind = identity.AuthorityJWT
	}

	issued := e.Time.AsTime()
	for i := range all {
		a := &all[i]
		if a.Kind != kind {
			continue
		}
		if a.ID == e.Details["kid"] {
			return a
		}
		hasSigned := !a.ActivatedAt.IsZero() || !a.RetiredAt.IsZero() || a.State == identity.AuthorityActive
		if hasSigned && !a.ActivatedAt.After(issued) && (signer == nil || a.ActivatedAt.After(signer.ActivatedAt)) {
			signer = a
		}
	}
	return signer
}
