package authority

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/skipmembers"
)

// manualTarget finds the authority of a manual step. During a rotation, it refuses all but those left over, unless the
// rotation only waits for its date.
func (s *Service) manualTarget(ctx context.Context, req *adminv1.AuthorityRequest,
	states ...identity.AuthorityState) (*identity.Authority, error) {
	kind, err := kindOf(req.Kind)
	if err := errors.Join(err, checkIgnore(req.Ignore)); err != nil {
		return nil, err
	}
	if len(req.Id) > rpc.MaxKeyID {
		return nil, fmt.Errorf("%w: the authority ID is too long (%d bytes, the limit is %d)",
			identity.ErrInvalid, len(req.Id), rpc.MaxKeyID)
	}
	if err := s.checkChangeable(ctx); err != nil {
		return nil, err
	}
	outside := len(states) > 0 && (s.isLeftOver(kind, req.Id) || s.isRenewal(kind, req.Id, states))
	if s.busy(kind) && !outside {
		return nil, fmt.Errorf("%w: authorities cannot be changed manually while a rotation of the %s authority is "+
			"in progress. Wait for the rotation to finish, or undo it with: `countersign bundle rollback --kind %s`",
			identity.ErrPrecondition, kind, kind)
	}
	var found []identity.Authority
	var known []string
	for _, a := range s.cfg.State.Authorities() {
		if a.Kind != kind {
			continue
		}
		known = append(known, a.ID+" ("+string(a.State)+")")
		if req.Id == a.ID || req.Id == "" && slices.Contains(states, a.State) {
			found = append(found, a)
		}
	}
	switch {
	case len(states) == 0:
		return nil, nil
	case len(found) == 0 && req.Id == "":
		return nil, fmt.Errorf("%w: cannot run this rotation step, because no %s authority is %s. The authorities "+
			"are %s. For the steps of a rotation, run: `countersign bundle --help`",
			identity.ErrNotFound, kind, anyState(states), strings.Join(known, ", "))
	case len(found) == 0:
		return nil, fmt.Errorf("%w: no %s authority has the given ID. Give the ID of an authority in the state %s. "+
			"The authorities are %s", identity.ErrNotFound, kind, anyState(states), strings.Join(known, ", "))
	case len(found) > 1:
		return nil, fmt.Errorf("%w: this command could apply to several authorities, so you must give an authority "+
			"ID. The authorities are %s", identity.ErrInvalid, strings.Join(known, ", "))
	case !slices.Contains(states, found[0].State):
		return nil, fmt.Errorf("%w: authority %s is %s, but this command needs an authority in the state %s",
			identity.ErrPrecondition, found[0].ID, found[0].State, anyState(states))
	}
	return &found[0], nil
}

// isLeftOver reports whether an authority has stopped signing, and is neither of the rotation's two. A second
// compromise leaves such an authority, and so may a restore.
func (s *Service) isLeftOver(kind identity.AuthorityKind, id string) bool {
	r, _ := s.rotation(kind)
	if id == "" || id == r.Old || id == r.New {
		return false
	}
	a, ok := s.findAuthority(kind, id, "")
	return ok && (a.State == identity.AuthorityRetiring || a.State == identity.AuthorityTainted)
}

// isRenewal reports whether a step is for an authority that an upstream has signed, and that no rotation activates.
func (s *Service) isRenewal(kind identity.AuthorityKind, id string, states []identity.AuthorityState) bool {
	a, ok := s.findAuthority(kind, id, identity.AuthorityPrepared)
	return ok && a.State == identity.AuthorityPrepared && slices.Contains(states, a.State) && len(a.Roots) > 0 &&
		!s.activatedByRotation()
}

// checkGate refuses a manual step while the gate has waiters, unless the request overrides them.
func (s *Service) checkGate(ctx context.Context, req *adminv1.AuthorityRequest, a *identity.Authority, g gate) error {
	left := g.ignoring(req.Ignore)
	if left.open() && g.timed && !req.Force {
		if _, err := s.cfg.Clock.KnownTime(ctx); err != nil {
			return fmt.Errorf(
				"cannot tell whether authority %s is still in use, because this member could not confirm the "+
					"current time (--force skips this check): %w",
				a.ID, err)
		}
	}
	if len(g.waiting) == 0 {
		return nil
	}
	if !left.open() && !req.Force {
		return fmt.Errorf(
			"%w: cannot change authority %s yet. Still waiting for %d of %d conditions: %s. Try again later, "+
				"skip one with --ignore NAME, or skip all with --force",
			identity.ErrPrecondition, a.ID, len(left.waiting), left.total, left.describe())
	}
	if req.DryRun {
		return nil
	}
	rpc.About(ctx, "", audit.Detail{Key: "without", Value: strings.Join(g.names(), " ")})
	s.cfg.Log.Warn("an authority is changed without waiting for some agents or members, "+
		"whose connections may fail until they catch up", "authority", a.ID, "without", g.names())
	return nil
}

// previewStep answers a dry run. It returns the gate's refusal as part of the answer, which lists those waited for.
func (s *Service) previewStep(ctx context.Context, req *adminv1.AuthorityRequest, a *identity.Authority,
	to identity.AuthorityState, g gate) (*adminv1.AuthorityResponse, error) {
	out, err := answer(a, to, g, true), s.checkGate(ctx, req, a, g)
	if errors.Is(err, identity.ErrPrecondition) {
		out.Refusal = err.Error()
	} else if err != nil {
		return nil, err
	}
	return out, nil
}

func answer(a *identity.Authority, to identity.AuthorityState, g gate, dry bool) *adminv1.AuthorityResponse {
	return &adminv1.AuthorityResponse{Kind: string(a.Kind), Id: a.ID, State: string(to), Gate: g.toWire(), DryRun: dry}
}

// PrepareAuthority makes an authority that is in the bundle and signs nothing.
func (s *Service) PrepareAuthority(ctx context.Context,
	req *adminv1.AuthorityRequest) (*adminv1.AuthorityResponse, error) {
	if _, err := s.manualTarget(ctx, req); err != nil {
		return nil, err
	}
	kind := identity.AuthorityKind(req.Kind)
	if a, ok := s.findAuthority(kind, "", identity.AuthorityPrepared); ok && !s.rotating(kind) {
		return nil, fmt.Errorf("%w: authority %s is already prepared. Activate or revoke it before you prepare another",
			identity.ErrExists, a.ID)
	}
	if kind == identity.AuthorityX509 && s.cfg.Upstream != nil {
		return nil, fmt.Errorf(
			"%w: an authority cannot be prepared manually, because the upstream CA (%s) must sign it. To get a new "+
				"authority, run: `countersign bundle rotate`",
			identity.ErrPrecondition, s.cfg.Upstream)
	}
	if err := s.mayPrepare(kind); err != nil {
		return nil, err
	}
	discarded := s.discardedKey(kind, req.DryRun)
	if req.DryRun {
		out := answer(&identity.Authority{Kind: kind}, identity.AuthorityPrepared, gate{}, true)
		out.Holders = discarded
		return out, nil
	}
	if err := s.takeOver(ctx, kind); err != nil {
		return nil, err
	}
	a, err := s.prepareNew(ctx, kind, false)
	if err != nil {
		return nil, err
	}
	rpc.About(ctx, string(kind)+" "+a.ID)
	out := answer(&a, identity.AuthorityPrepared, s.activationGate(ctx, &a, &identity.Rotation{}), false)
	out.Holders = discarded
	return out, nil
}

// ActivateAuthority lets a prepared authority sign, once everyone has it.
func (s *Service) ActivateAuthority(ctx context.Context,
	req *adminv1.AuthorityRequest) (*adminv1.AuthorityResponse, error) {
	ctx = skipmembers.Ensure(ctx)
	a, err := s.manualTarget(ctx, req, identity.AuthorityPrepared)
	if err != nil {
		return nil, err
	}
	if err := s.checkUnbanned(a); err != nil {
		return nil, err
	}
	g := s.activationGate(ctx, a, &identity.Rotation{})
	old, _ := s.findAuthority(a.Kind, "", identity.AuthorityActive)
	out := answer(a, identity.AuthorityActive, gate{}, false)
	if req.DryRun {
		out, err = s.previewStep(ctx, req, a, identity.AuthorityActive, g)
	} else if err = s.checkGate(ctx, req, a, g); err == nil {
		err = s.activateByHand(ctx, a)
	}
	if err != nil {
		return nil, err
	}
	out.Holders = s.holdersToWire(s.pinChanges(old, a), req.DryRun)
	return out, nil
}

// TaintAuthority makes agents replace all SVIDs of a retired authority. If that is compromised, the leader
// then revokes it.
func (s *Service) TaintAuthority(ctx context.Context,
	req *adminv1.AuthorityRequest) (*adminv1.AuthorityResponse, error) {
	ctx = skipmembers.Ensure(ctx)
	kind, err := kindOf(req.Kind)
	if err != nil {
		return nil, err
	}
	use, err := deadlineOr(req.UseDeadline, urgentUseDeadline)
	if err != nil {
		return nil, err
	}
	compromised := req.Compromised != ""
	if compromised && req.Compromised != req.Id {
		return nil, fmt.Errorf("%w: the request's \"compromised\" field must equal the ID of the authority to taint. "+
			"This is a bug in the calling program",
			identity.ErrInvalid)
	}
	if a, ok := s.findAuthority(kind, req.Id, ""); ok && compromised && a.Hurried && distrust.Compromised(*a) {
		return s.reportLateTheft(ctx, req, a, use)
	}
	// Tainting speeds up a rotation that waits for the old authority's SVIDs.
	if r, ok := s.rotation(kind); ok && r.Phase == identity.RotationRevoke && (req.Id == "" || req.Id == r.Old) {
		if err := errors.Join(checkIgnore(req.Ignore), s.checkChangeable(ctx)); err != nil {
			return nil, err
		}
		if compromised {
			r = s.dated(ctx, asEmergency(r, use))
			r.Ignore = merged(r.Ignore, req.Ignore)
		}
		r.Taint = true
		if !req.DryRun {
			if _, err := s.putRotation(ctx, r, r.Revision); err != nil {
				return nil, err
			}
		}
		return &adminv1.AuthorityResponse{
			Kind: req.Kind, Id: r.Old, State: string(identity.AuthorityTainted), DryRun: req.DryRun,
			Holders: s.holdersOfRotation(ctx, &r, req.DryRun),
		}, nil
	}
	states := []identity.AuthorityState{identity.AuthorityRetiring}
	if compromised { // an earlier taint has left its cross-certificates
		states = append(states, identity.AuthorityTainted)
	}
	a, err := s.manualTarget(ctx, req, states...)
	if err != nil {
		return nil, err
	}
	g := s.cfg.Gates.useGate(ctx, a)
	if !req.DryRun {
		stolen := compromised || s.restored(a)
		err = s.changeState(ctx, a, identity.AuthorityTainted, func() error {
			return s.cfg.State.TaintAuthority(ctx, s.cfg.Now(), a.Kind, a.ID, s.spreadOf(g), stolen)
		})
	}
	out := answer(a, identity.AuthorityTainted, g, req.DryRun)
	if err != nil || !compromised {
		out.Holders = s.holdersOfTaint(ctx, a, req.DryRun)
		return out, err
	}
	// The taint comes first, so that no rollback can reactivate the authority without --force.
	if out.Holders, err = s.scheduleRevocation(ctx, req, a, use); err != nil {
		return nil, err
	}
	return out, nil
}

// scheduleRevocation makes an emergency rotation revoke an authority that no longer signs, and all others like it.
func (s *Service) scheduleRevocation(ctx context.Context, req *adminv1.AuthorityRequest, a *identity.Authority,
	use time.Duration) ([]*adminv1.TrustHolder, error) {
	r, err := s.rotationToRevoke(ctx, a, compromiseReason(ctx, req.Compromised), use)
	if err != nil {
		return nil, err
	}
	r.Ignore = merged(r.Ignore, req.Ignore)

	affected := s.affectedRotation(&r)
	started, err := s.submitRotation(ctx, r, r.Revision, req.DryRun)
	if err != nil {
		return nil, fmt.Errorf("cannot schedule the revocation of authority %s (%w). Run the command again", a.ID, err)
	}
	return append(started.Holders, affected...), nil
}

// reportLateTheft marks an authority as stolen that a hurried rotation has revoked already, so that it counts against
// its root.
//
// That rotation has spared the authorities from earlier renewals. They keep the root in the bundle, where forged
// certificates still verify, so they are revoked as after any theft. That comes first, because the command can only be
// repeated until the authority is marked.
func (s *Service) reportLateTheft(ctx context.Context, req *adminv1.AuthorityRequest, a *identity.Authority,
	use time.Duration) (*adminv1.AuthorityResponse, error) {
	if err := errors.Join(checkIgnore(req.Ignore), s.checkChangeable(ctx), s.checkUntainted(ctx)); err != nil {
		return nil, err
	}

	out := answer(a, a.State, gate{}, req.DryRun)
	emergency := identity.Rotation{Kind: a.Kind, Phase: identity.RotationRevoke, Compromised: true}
	if earlier := s.alsoRevoked(&emergency); len(earlier) > 0 {
		affected, err := s.scheduleRevocation(ctx, req, earlier[0], use)
		if err != nil {
			return nil, err
		}
		// If a rotation was running, its report has this authority already.
		out.Holders = affected
		if !slices.ContainsFunc(affected, func(h *adminv1.TrustHolder) bool { return h.Name == earlier[0].ID }) {
			out.Holders = append(out.Holders, rollout.ToWire([]rollout.Status{revokedToo(earlier[0])})...)
		}
	} else {
		out.Holders = s.holdersOfTaint(ctx, a, req.DryRun)
	}

	if !req.DryRun {
		rpc.About(ctx, "", audit.Detail{Key: "why", Value: compromiseReason(ctx, a.ID)})
		if err := s.cfg.State.TaintAuthority(ctx, s.cfg.Now(), a.Kind, a.ID, 0, true); err != nil {
			return nil, fmt.Errorf("marking authority %s as stolen: %w", a.ID, err)
		}
	}
	return out, nil
}

// RevokeAuthority takes an authority out of the bundle, once nothing live is under it.
func (s *Service) RevokeAuthority(ctx context.Context,
	req *adminv1.AuthorityRequest) (*adminv1.AuthorityResponse, error) {
	ctx = skipmembers.Ensure(ctx)
	states := []identity.AuthorityState{identity.AuthorityRetiring, identity.AuthorityTainted}
	if req.Id != "" {
		states = append(states, identity.AuthorityPrepared)
	}
	a, err := s.manualTarget(ctx, req, states...)
	if err != nil {
		return nil, err
	}
	if a.State != identity.AuthorityTainted {
		if err := s.checkUntainted(ctx); err != nil {
			return nil, err
		}
	}
	if a.State == identity.AuthorityPrepared {
		if req.DryRun {
			return answer(a, identity.AuthorityRevoked, gate{}, true), nil
		}
		return answer(a, identity.AuthorityRevoked, gate{}, false), s.dropAuthority(ctx, a)
	}
	g := s.cfg.Gates.useGate(ctx, a)
	if req.DryRun {
		return s.previewStep(ctx, req, a, identity.AuthorityRevoked, g)
	}
	if err := s.checkGate(ctx, req, a, g); err != nil {
		return nil, err
	}
	err = s.revoke(ctx, a)
	return answer(a, identity.AuthorityRevoked, gate{}, false), err
}

// anyState lists states as alternatives, such as "retiring or tainted".
func anyState(states []identity.AuthorityState) string {
	var names []string
	for _, state := range states {
		names = append(names, string(state))
	}
	return strings.Join(names, " or ")
}
