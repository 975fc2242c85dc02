package authority

import (
	"context"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/checks/place"
	"countersign.io/countersign/internal/keys/rootcert"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/internal/finding"
	"countersign.io/countersign/server/internal/holders"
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

// followLoss takes the next step to stop signing below a lost root.
func (u *upstreamLoop) followLoss(ctx context.Context) error {
	u.mu.Lock()
	lost, above := u.lost, u.latest
	u.mu.Unlock()
	// A restore raises the sequence, so a lower one comes from a member that is behind.
	if len(lost) == 0 || above.Sequence < u.awaited || !u.rotates() {
		return nil
	}
	const kind = identity.AuthorityX509
	// Read the rotation first. If it advances meanwhile, its revision makes the write fail.
	r, _ := u.rotation(kind)
	if a, ok := u.findAuthority(kind, "", identity.AuthorityPrepared); ok && slices.Contains(lost, a.ID) {
		return u.dropAuthority(ctx, a)
	}
	active, ok := u.findAuthority(kind, "", identity.AuthorityActive)
	if !ok || !slices.Contains(lost, active.ID) {
		return nil
	}

	why := "the upstream cluster no longer trusts the root of authority " + active.ID
	changed, err := u.rotateWithTaint(ctx, r, active, why)
	if err != nil {
		return fmt.Errorf("cannot start replacing a root that the upstream cluster no longer trusts: %w", err)
	}
	if changed {
		u.retryAt = time.Time{} // the backoff after earlier renewals must not delay this one
	}
	return nil
}

// rotateWithTaint makes sure that a rotation replaces and taints the active authority. r is the last rotation, if any.
func (u *upstreamLoop) rotateWithTaint(ctx context.Context, r identity.Rotation, active *identity.Authority,
	why string) (changed bool, err error) {
	running := r.Phase != "" && !r.Ended()
	// A rotation that only waits for old SVIDs gives way, and endBelowRetired revokes its old authority. One that has
	// promised a revocation must finish first.
	if running && r.Taint && (r.Phase != identity.RotationRevoke || r.Compromised || r.UseDeadline > 0) {
		return false, nil
	}
	if !running || r.Phase == identity.RotationRevoke {
		now := u.cfg.Clock.TimeOnRecord(ctx)
		r = identity.Rotation{
			Kind: active.Kind, Old: active.ID, Phase: identity.RotationPrepare, StartedAt: now, PhaseAt: now,
			AckDeadline: defaultAckDeadline, Revision: r.Revision,
		}
	}
	r.Taint, r.Why = true, why
	_, err = u.putRotation(ctx, r, r.Revision)
	return err == nil, err
}

// hasLostRoot reports whether the stored copy of an upstream cluster's bundle lacks the authority's root.
func (s *Service) hasLostRoot(a *identity.Authority) bool {
	return len(a.Roots) > 0 && holders.HasUpstreamCluster(s.cfg.State.Foreign()) &&
		!rootcert.In(a.Anchor(), s.upstreamBundle().X509...)
}

// examineLostRoot reports that the upstream cluster rejects what this cluster signs.
func (s *Service) examineLostRoot(x *checkup.Report) {
	active, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive)
	if !ok || !s.hasLostRoot(active) {
		return
	}
	todo := "replace the authority and its SVIDs: `countersign bundle rotate --taint`"
	if s.rotating(active.Kind) {
		todo = "the leader is replacing the authority. To see what it is waiting for, run: `countersign bundle status`"
	}
	finding.Add(x, checkup.Error, place.Authority(identity.AuthorityX509, active.ID),
		"the upstream cluster does not trust this authority's root, so its workloads reject this cluster's SVIDs. "+
			"The upstream cluster may have been restored from a backup", todo)
}
