package authority

import (
	"context"
	"crypto/x509"
	"encoding/hex"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/checks/place"
	"countersign.io/countersign/internal/revocation/distrust"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/internal/finding"
)

// A downstream cluster trusts a root for as long as one of its own authorities is below it. So a taint above must end
// all those authorities, whatever the cluster is doing. Each step follows from the state and the upstream's last
// bundle, not from an event, so a new leader and a cluster that was away take the same steps.

// revokedUseDeadline is the time for renewing SVIDs that the upstream cluster's workloads already refuse.
const revokedUseDeadline = 10 * time.Second

// taintAbove is a tainted key in an authority's chain.
type taintAbove struct {
	id      string // empty: there is none
	revoked bool
	hurried bool // the key is neither stolen nor revoked, so this is no emergency
}

// taintAboveOf searches an authority's whole chain. ending and routine are those of the upstream's bundle.
func (s *Service) taintAboveOf(a *identity.Authority, ending []identity.Ending, routine ...[]byte) (found taintAbove) {
	if len(a.Roots) == 0 || !a.State.Vouched() {
		return found
	}
	for _, der := range append([][]byte{a.Roots[0]}, a.Chain...) {
		c, err := x509.ParseCertificate(der)
		if err != nil { // the store accepts none
			continue
		}
		id := hex.EncodeToString(c.SubjectKeyId)
		if s.cfg.Compromised.HasCertificate(c) {
			return taintAbove{id: id, revoked: true}
		}
		tainted := slices.ContainsFunc(ending, func(e identity.Ending) bool { return e.Tainted && e.ID == id })
		if tainted && (found.id == "" || found.hurried) {
			found = taintAbove{id: id, hurried: contains(routine, distrust.Hash(c.RawSubjectPublicKeyInfo))}
		}
	}
	return found
}

// noteTaint makes sure that the backoff after earlier renewals does not delay the first one after a taint.
func (u *upstreamLoop) noteTaint(above taintAbove) {
	if !u.taintsSeen[above] {
		u.taintsSeen[above], u.earlyRenewals, u.retryAt = true, 0, time.Time{}
	}
}

// followHurry takes the next steps to renew the SVIDs below a key whose taint only hurries the upstream's rotation. It
// sets no deadline for them. A rotation or endBelowRetired revokes each authority once it is unused.
func (u *upstreamLoop) followHurry(ctx context.Context) error {
	bundle, _ := u.upstream.lastBundle()
	if bundle == nil || !u.rotates() {
		return nil
	}

	// Read the rotation first. If it advances meanwhile, its revision makes the write fail.
	last, _ := u.rotation(identity.AuthorityX509)
	for _, a := range u.cfg.State.Authorities() {
		above := u.taintAboveOf(&a, bundle.Ending, bundle.RoutineKeys...)
		if !above.hurried {
			continue
		}
		u.noteTaint(above)

		var err error
		switch a.State {
		case identity.AuthorityPrepared:
			err = u.dropAuthority(ctx, &a)
		case identity.AuthorityRetiring:
			err = u.taint(ctx, &identity.Rotation{}, &a)
		case identity.AuthorityActive:
			_, err = u.rotateWithTaint(ctx, last, &a, "the authority above it, "+above.id+", is tainted")
		}
		if err != nil {
			return fmt.Errorf("cannot follow the upstream cluster's rotation: %w", err)
		}
	}
	return nil
}

// followTaint takes the next steps to end the authorities below a stolen or revoked key, and reports whether there are
// any.
func (u *upstreamLoop) followTaint(ctx context.Context) (exposed bool, err error) {
	if !u.rotates() {
		return false, nil
	}
	var bundle identity.Above
	u.mu.Lock()
	if u.latest != nil {
		bundle = *u.latest
	}
	u.mu.Unlock()
	// Read the rotation first. If it advances meanwhile, its revision makes the write fail.
	running, _ := u.rotation(identity.AuthorityX509)
	var worst taintAbove
	var old *identity.Authority // the active authority if that is exposed, or else a retired one
	for _, a := range u.cfg.State.Authorities() {
		above := u.taintAboveOf(&a, bundle.Ending, bundle.RoutineKeys...)
		if above.id == "" || above.hurried {
			continue
		}
		u.noteTaint(above)
		if a.State == identity.AuthorityPrepared { // its rotation ends, and a later step begins another
			return true, u.dropAuthority(ctx, &a)
		}
		if a.State == identity.AuthorityRetiring && a.ID != running.Old { // see alsoRevoked
			if err := u.taint(ctx, &identity.Rotation{Kind: a.Kind, Old: a.ID, Compromised: true}, &a); err != nil {
				return true, err
			}
		}
		if old == nil || a.State == identity.AuthorityActive {
			old = &a
		}
		if !worst.revoked {
			worst = above
		}
	}
	if old == nil {
		return false, nil
	}
	return true, u.escalate(ctx, running, old, worst)
}

// escalate makes sure that an urgent rotation revokes old. It only ever shortens a deadline. running may be zero.
func (u *upstreamLoop) escalate(ctx context.Context, running identity.Rotation, old *identity.Authority,
	above taintAbove) error {
	use := urgentUseDeadline
	if above.revoked {
		use = revokedUseDeadline
	}
	r, signs := running, old.State == identity.AuthorityActive
	idle := running.Phase == "" || running.Ended()
	switch {
	case signs && (idle || r.Phase == identity.RotationRevoke):
		r = identity.Rotation{Kind: old.Kind, Old: old.ID, Phase: identity.RotationPrepare}
	case idle:
		active, ok := u.findAuthority(old.Kind, "", identity.AuthorityActive)
		if !ok {
			return nil
		}
		r = identity.Rotation{Kind: old.Kind, Old: old.ID, New: active.ID, Phase: identity.RotationRevoke}
	case r.Compromised && !postpones(urgentAckDeadline, r.AckDeadline) && !postpones(use, r.UseDeadline):
		return nil
	}
	r = u.hurry(ctx, r, use)
	r.Why = "the authority above it, " + above.id + ", is tainted"
	if r.StartedAt.IsZero() {
		r.StartedAt = r.PhaseAt
	}
	if _, err := u.putRotation(ctx, r, running.Revision); err != nil {
		return fmt.Errorf("the upstream cluster marked its CA as compromised (tainted), but this cluster could not "+
			"start its emergency rotation (%w). It is retried automatically", err)
	}
	u.WakeRotations()
	return nil
}

// hurry returns the rotation as one after a compromise, whose old authority is in use for at most that long.
func (s *Service) hurry(ctx context.Context, r identity.Rotation, use time.Duration) identity.Rotation {
	if !r.Taint { // agents have had no reason to renew yet
		r.PhaseAt = s.cfg.Clock.TimeOnRecord(ctx)
	}
	r.Taint, r.Compromised, r.NotBefore = true, true, time.Time{}
	if postpones(urgentAckDeadline, r.AckDeadline) {
		r.AckDeadline = urgentAckDeadline
	}
	if postpones(use, r.UseDeadline) {
		r.UseDeadline = use
	}
	return r
}

// examineTaintsAbove reports the authorities that keep a revoked key of the upstream trusted.
func (s *Service) examineTaintsAbove(x *checkup.Report) {
	for _, a := range s.cfg.State.Authorities() {
		if above := s.taintAboveOf(&a, nil); above.revoked {
			finding.Add(x, checkup.Error, place.Authority(identity.AuthorityX509, a.ID),
				"this cluster still trusts this authority, although the upstream cluster has revoked authority "+
					above.id+" in its certificate chain",
				"make sure that the leader can reach the upstream cluster. The leader then replaces the authority "+
					"within a minute")
			x.Command("countersign bundle status")
		}
	}
}
