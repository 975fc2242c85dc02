package authn

import (
	"fmt"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
)

// revoked leaves out the time of issue, which only serves to spare the SVIDs of other issuers. No door admits those.
// For the upstream's records, this cluster is such an issuer.
func (q *inquiry) revoked() error {
	set := q.cfg.State.Revocations()
	if set == nil || q.p.ID.IsZero() {
		return nil
	}
	svid := revocation.SVID{ID: q.p.ID, Serial: q.p.Serial, Basis: q.p.Origin.Basis, Mark: q.p.Mark, Own: true}
	r := set.CoversDirectly(&svid, q.now)
	// A lease that was granted on evidence has no Basis to name its agent.
	if agent, err := spiffeid.FromString(origin.Value(q.p.Selectors, "agent:id")); r == nil && err == nil {
		r = set.Covers(&revocation.SVID{ID: agent, Mark: q.p.Mark, Own: true}, q.now)
	}
	if r == nil && q.door != AdminChange && q.door != AdminRead { // the upstream cannot lock this cluster's admins out
		svid.Issued = q.p.Issued
		r = set.CoversByUpstream(&svid, q.now)
	}
	if r == nil {
		return nil
	}
	advice := "Reconnect with a new SVID"
	if q.p.isAgent() {
		advice = "The agent must attest again"
	} else if identity.IsPerson(q.p.ID) {
		advice = "To log in again, run: `countersign login`"
	}
	return fmt.Errorf("%w: this SVID of %s %w. %s", identity.ErrUnauthenticated, q.p.ID, revocation.ErrRevoked, advice)
}
