package authority

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// observe collects the input of plan.
func (u *upstreamLoop) observe() *situation {
	s := &situation{
		upstreamView: u.upstreamView(), Rotating: u.cfg.Rotating, now: u.cfg.Now(), upstream: u.up.String(),
		backingOff: u.cfg.Clock.Steady().Before(u.earlyRenewalAt),
	}
	// Read the rotation first. If it advances meanwhile, its revision makes the write fail.
	s.rotation, _ = u.rotation(identity.AuthorityX509)

	for _, a := range u.cfg.State.Authorities() {
		if a.Kind != identity.AuthorityX509 {
			continue
		}
		s.authorities = append(s.authorities, a)
		if a.State == identity.AuthorityActive {
			s.chainAged, s.constrained = u.chainHasAged(&a, s.now), u.constrainedForNothing(&a)
			u.noteRoots(&a, s.now)
		} else if a.State == identity.AuthorityPrepared && u.mustNotSign(&a) {
			s.barred = append(s.barred, a.ID)
		}
	}
	return s
}

// execute tries every step, whatever becomes of the others. It returns the time until the next attempt.
func (u *upstreamLoop) execute(ctx context.Context, steps []step) (time.Duration, error) {
	wait, signs := upstreamPoll, false
	var errs []error
	for _, st := range steps {
		var err error
		again := upstreamPoll // a change of the state wakes the loop sooner
		switch st.action {
		case actionDiscard:
			err = u.discard(ctx, st.authority)
		case actionTaint:
			err = u.taint(ctx, &st.rotation, st.authority)
		case actionRotate:
			_, err = u.putRotation(ctx, u.dated(ctx, st.rotation), st.rotation.Revision)
			u.WakeRotations()
		case actionActivate:
			again, err = u.activateRenewal(ctx, st.authority)
		case actionRevoke:
			err = u.revokeUnused(ctx, st.authority)
		case actionRevokeWithdrawn:
			err = u.revokeWithdrawn(ctx, st.authority)
		case actionRenew, actionRenewAged, actionUnconstrain:
			again, signs = u.renewWithBackoff(ctx, st), true
		}

		if err != nil {
			again = upstreamRetryFirst
			errs = append(errs, fmt.Errorf("cannot %s %s (%s): %w", st.action, st.authority.ID, st.why, err))
		}
		wait = min(wait, again)
	}

	if !signs { // the authority exists, even if the response to the last attempt was lost
		u.upstream.setSign(nil, time.Time{})
	}
	maps.DeleteFunc(u.givenUpAt, func(id string, _ time.Time) bool {
		return !slices.ContainsFunc(steps, func(st step) bool {
			return st.action == actionRevokeWithdrawn && st.authority.ID == id
		})
	})
	return wait, errors.Join(errs...)
}

// discard drops a prepared authority, but not because of a clock that may be wrong.
func (u *upstreamLoop) discard(ctx context.Context, a *identity.Authority) error {
	if a.Upstream == u.up.String() && !u.mustNotSign(a) {
		if now, err := u.cfg.Clock.KnownTime(ctx); err != nil || whyUnusable(a, now) == "" {
			return nil
		}
	}
	return u.dropAuthority(ctx, a)
}

// activateRenewal activates a prepared authority by the rules of a scheduled rotation. That rotation is not stored,
// because a renewal revokes nothing, and because another rotation may be in its last phase.
func (u *upstreamLoop) activateRenewal(ctx context.Context, fresh *identity.Authority) (time.Duration, error) {
	// An operator may have begun a rotation since the plan. A chain may be held for months, and needs no census.
	if u.activatedByRotation() || (u.rotates() && u.heldRenewal(ctx) != nil) {
		return upstreamPoll, nil
	}

	now := u.cfg.Now()
	r := identity.Rotation{
		Kind: fresh.Kind, New: fresh.ID, Phase: identity.RotationActivate, Why: renewalReason,
		PhaseAt: fresh.PreparedAt, NotBefore: now, AckDeadline: time.Nanosecond,
	}
	active, ok := u.findAuthority(fresh.Kind, "", identity.AuthorityActive)
	if ok && active.NotAfter.Sub(now) >= lastMoment {
		r.NotBefore, r.AckDeadline = times.Later(now, u.rootSettled(active, fresh, now)), defaultAckDeadline
	}

	if may, err := u.mayActivate(ctx, &r, fresh); !may || err != nil {
		return max(r.NotBefore.Sub(now), rotatePoll), err
	}
	if ok && now.Before(u.rootSettled(active, fresh, now)) {
		u.cfg.Log.Warn("activating the next authority early because the active one is about to expire; workloads "+
			"without the new root will reject new SVIDs", "authority", fresh.ID)
	}
	return 0, u.activate(ctx, fresh, false)
}

// rootSettled returns when the root of fresh has been in the bundle for long enough to sign.
func (u *upstreamLoop) rootSettled(active, fresh *identity.Authority, now time.Time) time.Time {
	since, _ := u.cfg.Clock.EventTime("prepared "+fresh.ID, fresh.PreparedAt, now)
	// If the CA pin ends, the wait is also the operator's notice, so it counts even for a root that is long known.
	if seen, ok := u.since[string(fresh.Anchor())]; ok && seen.Before(since) && !u.endsPin(active, fresh) {
		since = seen
	}
	return since.Add(u.settle())
}

// renewWithBackoff renews the authority unless an attempt has just failed, and returns the time until the next step.
func (u *upstreamLoop) renewWithBackoff(ctx context.Context, st step) time.Duration {
	if left := u.retryAt.Sub(u.cfg.Clock.Steady()); left > 0 {
		return left
	}
	if st.action != actionRenew {
		if _, err := u.cfg.Clock.TimeToAdd(ctx); err != nil {
			return upstreamPoll
		}
	}

	u.cfg.Log.Debug("asking the upstream CA for a new authority", "because", st.why)
	err := u.renew(ctx, st.authority, st.action == actionUnconstrain)
	if ctx.Err() != nil {
		return upstreamPoll
	}
	u.upstream.setSign(err, u.cfg.Now())
	if err == nil {
		u.failures = 0
		return 0
	}

	wait := min(upstreamRetryFirst<<min(u.failures, 10), upstreamRetryMost)
	u.failures, u.retryAt = u.failures+1, u.cfg.Clock.Steady().Add(wait)
	return wait
}

// revokeWithdrawn is revokeUnused once the step has been due for givenUpWait.
func (u *upstreamLoop) revokeWithdrawn(ctx context.Context, a *identity.Authority) error {
	now := u.cfg.Clock.Steady()
	if _, known := u.givenUpAt[a.ID]; !known {
		u.givenUpAt[a.ID] = now.Add(givenUpWait)
	}
	if now.Before(u.givenUpAt[a.ID]) {
		return nil
	}

	err := u.revokeUnused(ctx, a)
	if err == nil { // a failure stays due, so that it is reported until an attempt succeeds
		u.givenUpAt[a.ID] = now.Add(givenUpPoll)
	}
	return err
}

// revokeUnused revokes a retired authority unless it is still in use.
func (u *upstreamLoop) revokeUnused(ctx context.Context, a *identity.Authority) error {
	if err := u.cfg.ReadBarrier(ctx); err != nil {
		return fmt.Errorf("confirming that this member is still the leader: %w", err)
	}
	g := u.cfg.Gates.useGate(ctx, a)
	if !g.open() {
		u.cfg.Log.Debug("waiting to revoke an earlier authority that is still in use",
			"authority", a.ID, "for", g.names())
		return nil
	}
	if now, err := u.cfg.Clock.KnownTime(ctx); err != nil || now.Before(g.at) {
		return err
	}
	return u.revoke(ctx, a)
}
