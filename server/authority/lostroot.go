package authority

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// An upstream cluster loses the root above this cluster's authority if it is restored to before a rotation, or if it
// finishes a rotation without us. Its workloads then reject all our SVIDs. A renewal would take ten minutes and leave
// those SVIDs in use, so the leader rotates with a taint. The rotation still waits for this cluster's own agents, which
// would otherwise be locked out.

// belowLostRoots returns the IDs of the authorities whose root is missing from an upstream cluster's bundle. Call it
// when the bundle arrives, because an authority that is signed later may have a newer root.
func (u *upstreamLoop) belowLostRoots(above *identity.Above) (ids []string) {
	if above.Sequence == 0 || len(above.X509) == 0 { // another kind of upstream has no workloads
		return nil
	}
	for _, a := range u.cfg.State.Authorities() {
		if a.Upstream == u.up.String() && !rootcert.In(a.Anchor(), above.X509...) {
			ids = append(ids, a.ID)
		}
	}
	return ids
}

// hasLostRoot reports whether the stored copy of an upstream cluster's bundle lacks the authority's root.
func (s *Service) hasLostRoot(a *identity.Authority) bool {
	return len(a.Roots) > 0 && s.belowCluster() && !rootcert.In(a.Anchor(), s.upstreamBundle().X509...)
}

// examineLostRoot reports that the upstream cluster rejects what this cluster signs.
func (s *Service) examineLostRoot(x *checks.Report) {
	active, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive)
	if !ok || !s.hasLostRoot(active) {
		return
	}
	todo := "replace the authority and its SVIDs: `countersign bundle rotate --taint`"
	if s.rotating(active.Kind) {
		todo = "the leader is replacing the authority. To see what it is waiting for, run: `countersign bundle status`"
	}
	x.Put(finding.Finding{
		Severity: checks.Error,
		Subject:  place.Authority(identity.AuthorityX509, active.ID),
		Problem: "the upstream cluster does not trust this authority's root, so its workloads reject this cluster's " +
			"SVIDs. The upstream cluster may have been restored from a backup",
		Remedy: todo,
	})
}
