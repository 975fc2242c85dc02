package authority

import (
	"context"
	"errors"
	"fmt"

	"countersign.io/countersign/ca/nameconstraint"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

// This file keeps a short outage of the upstream from leaving the cluster with a common name that Java rejects.

// askUpstream has an authority signed, and puts it into made. If the upstream has signed only a name that the chain
// excludes and is then unavailable, that authority stays there as a fallback, and the error causes a retry.
func (u *upstreamLoop) askUpstream(ctx context.Context, active *identity.Authority) error {
	ctx, cancel := context.WithTimeout(ctx, rpc.AttestTime)
	defer cancel()
	alg, _ := u.nextAlgorithm(identity.AuthorityX509)
	a, err := u.cfg.Keys.makeUnder(ctx, alg, u.up, active)
	retry := true
	if a != nil {
		if err := u.compareWithRequest(a, active == nil); err != nil {
			return err
		}
		u.made, u.misnamed = a, nameconstraint.HasExcludedName(a)
		retry = errors.Is(err, identity.ErrUnavailable) || (err != nil && ctx.Err() != nil)
	}
	if u.made == nil || !u.misnamed {
		return err
	}

	if retry && u.mayPostponeRenewal(active) {
		return fmt.Errorf("asking the upstream CA %s for a common name that its name constraints allow: %w", u.up, err)
	}
	u.misnamed = false
	u.cfg.Log.Warn("cannot get a common name that the upstream CA's name constraints allow, so Java will reject "+
		"the new authority's SVIDs; run countersign check",
		"upstream", u.up.String(), "authority", u.made.ID, "error", err)
	return nil
}

// mayPostponeRenewal reports whether the active authority may go on signing, as it would while a new chain is held.
func (u *upstreamLoop) mayPostponeRenewal(active *identity.Authority) bool {
	now := u.cfg.Now()
	if active == nil || u.hasLostRoot(active) || whyUnusable(active, now) != "" {
		return false
	}

	r, _ := u.rotation(active.Kind)
	emergency := activates(&r) && r.Compromised
	afterRetry := now.Add(upstreamRetryMost + rpc.AttestTime)
	return !emergency && now.Before(scheduledActivation(active)) && active.NotAfter.Sub(afterRetry) > lastMoment
}
