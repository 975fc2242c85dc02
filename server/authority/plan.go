package authority

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

// This file decides what a cluster under an upstream does next, and execute.go does it. Every step follows from the
// state and the upstream's last bundle, not from an event, so a new leader and a cluster that was away take the same
// steps.

// situation is everything on which the steps depend.
type situation struct {
	upstreamView
	Rotating
	now         time.Time
	upstream    string               // its name
	authorities []identity.Authority // only those for X.509
	rotation    identity.Rotation    // the current or last one; zero: there was none
	barred      []string             // the IDs of the prepared authorities that must not sign
	chainAged   bool                 // see chainHasAged
	constrained bool                 // see constrainedForNothing
	backingOff  bool                 // the upstream has recently signed an authority that was outdated at once
}

type action string

// The actions, worded for an error message.
const (
	actionDiscard         action = "discard the prepared authority"
	actionTaint           action = "taint the old authority"
	actionRotate          action = "start the rotation of authority"
	actionActivate        action = "activate the prepared authority"
	actionRevoke          action = "revoke the old authority"              // once it is unused
	actionRevokeWithdrawn action = "remove the root of the old authority"  // the same, after givenUpWait
	actionRenew           action = "replace authority"                     // by a new signature of the upstream
	actionRenewAged       action = "renew authority"                       // the same, if the clock can be trusted
	actionUnconstrain     action = "lift the name constraint of authority" // the same, if the new one has none
)

// step is one thing that is due.
type step struct {
	action    action
	authority *identity.Authority // nil: the cluster needs its first authority
	why       string
	// rotation is the record that actionRotate stores, with the revision of the record that it replaces. For
	// actionTaint, it only says whether the key counts as stolen.
	rotation identity.Rotation
}

// plan returns all steps that are due, and has no side effects. Each step is safe even if the others fail or wait. A
// signature comes last only because the upstream may be slow.
func plan(s *situation) (steps []step) {
	var active, prepared *identity.Authority
	for _, a := range s.authorities {
		switch {
		case a.State == identity.AuthorityActive:
			active = &a
		case a.State != identity.AuthorityPrepared:
		case a.Upstream != s.upstream:
			steps = append(steps, step{action: actionDiscard, authority: &a, why: "the upstream CA has changed"})
		case whyUnusable(&a, s.now) != "":
			steps = append(steps, step{action: actionDiscard, authority: &a, why: "it " + whyUnusable(&a, s.now)})
		case !slices.Contains(s.barred, a.ID):
			prepared = cmp.Or(prepared, &a)
		case s.rotation.Phase == identity.RotationPrepare, activates(&s.rotation) && a.ID == s.rotation.New:
			// The rotation replaces the authority itself, and would end if it disappeared.
		default:
			steps = append(steps, step{action: actionDiscard, authority: &a, why: "its chain or algorithm is rejected"})
		}
	}

	rotation := s.rotation
	if s.Enabled && active != nil {
		if next, due := s.nextRotation(active, prepared); due {
			rotation = next
			rotation.Revision = s.rotation.Revision
			steps = append(steps, step{action: actionRotate, authority: active, why: next.Why, rotation: rotation})
		}
		for _, a := range s.authorities {
			if end := s.endOfRetired(&a, &rotation); end.action != "" {
				steps = append(steps, end)
			}
		}
	}

	if prepared == nil {
		if renew, why := s.renewal(active, &rotation); renew != "" {
			steps = append(steps, step{action: renew, authority: active, why: why})
		}
	} else if !activates(&s.rotation) { // a rotation's last phase may take longer than the active authority lasts
		steps = append(steps, step{action: actionActivate, authority: prepared, why: renewalReason})
	}
	return steps
}

// running reports whether a rotation, which may be zero, is in progress.
func running(r *identity.Rotation) bool { return r.Phase != "" && !r.Ended() }

// activates reports whether a rotation has yet to activate its new authority.
func activates(r *identity.Rotation) bool { return running(r) && r.Phase != identity.RotationRevoke }

const (
	renewalReason = "the upstream CA has renewed the authority"
	// followReason begins the reason of a rotation that follows the upstream cluster's. It is stored, and only this
	// text tells such a rotation from an operator's, so it must not change.
	followReason = "the authority above it, "
)

// automatic reports whether the leader replaces an authority under an upstream by itself.
func automatic(r *identity.Rotation) bool {
	return r.Why == renewalReason || strings.HasPrefix(r.Why, followReason)
}

// nextRotation returns the rotation that the upstream cluster's bundle calls for, and whether it is yet to be stored.
// There is one rotation at a time, so the gravest reason decides. Its times are zero where they begin with the write.
func (s *situation) nextRotation(active, prepared *identity.Authority) (r identity.Rotation, due bool) {
	r = s.rotation
	fresh := identity.Rotation{
		Kind: active.Kind, Old: active.ID, Phase: identity.RotationPrepare, AckDeadline: defaultAckDeadline,
	}
	exposed, theft := s.exposed()
	taint := s.taintAbove(active)

	switch {
	case exposed != nil:
		use := theft.useDeadline()
		switch {
		case exposed.ID == active.ID && !activates(&r):
			r = fresh
		case !running(&r):
			r = identity.Rotation{Kind: active.Kind, Old: exposed.ID, New: active.ID, Phase: identity.RotationRevoke}
		case r.Compromised && !postpones(urgentAckDeadline, r.AckDeadline) && !postpones(use, r.UseDeadline):
			return r, false
		}
		r.Why = reasonInstead(&r, theft.reason())
		return asEmergency(r, use), true

	case taint.hurried || slices.Contains(s.lost, active.ID):
		// A rotation that only waits for old SVIDs gives way, and endOfRetired revokes its old authority. One that has
		// promised a revocation must finish first.
		if running(&r) && r.Taint && (activates(&r) || r.Compromised || r.UseDeadline > 0) {
			return r, false
		}
		if !activates(&r) {
			r = fresh
		}
		r.Taint, r.Why = true, "the upstream cluster no longer trusts the root of authority "+active.ID
		if taint.hurried {
			r.Why = taint.reason()
		}
		return r, true
	}

	fresh.Why = followReason + signerOf(active) + ", ends"
	return fresh, s.signerEnds(active) && !running(&r) && prepared == nil && !s.backingOff
}

// exposed returns an authority that has signed below a stolen or revoked key, preferably the active one, and the worst
// of those keys. The cluster trusts a root for as long as one of its authorities is below it, so all of them must end.
func (s *situation) exposed() (found *identity.Authority, worst taintAbove) {
	for _, a := range s.authorities {
		taint := s.taintAbove(&a)
		if !taint.emergency() || a.State == identity.AuthorityPrepared {
			continue
		}
		if found == nil || a.State == identity.AuthorityActive {
			found = &a
		}
		if !worst.revoked {
			worst = taint
		}
	}
	return found, worst
}

// endOfRetired returns the next step for an authority that no longer signs, if there is one. Renewals leave such
// authorities behind, and the upstream cluster's rotation waits for them.
func (s *situation) endOfRetired(a *identity.Authority, r *identity.Rotation) step {
	taint := s.taintAbove(a)
	retiring, tainted := a.State == identity.AuthorityRetiring, a.State == identity.AuthorityTainted
	sameID := func(b identity.Authority) bool { return b.ID == a.ID }

	next := step{authority: a}
	switch {
	case retiring && taint.id != "":
		next.action, next.why, next.rotation.Compromised = actionTaint, taint.reason(), taint.emergency()
	case running(r) && (r.Compromised || a.ID == r.Old || a.ID == r.New):
		// The rotation decides, and may have to taint the authority first.
	case tainted && (taint.hurried || slices.Contains(s.lost, a.ID)), retiring && s.signerEnds(a):
		next.action, next.why = actionRevoke, "the upstream cluster has replaced the authority above it"
	case !s.Manual && slices.ContainsFunc(onGivenUp(s.authorities, s.above.X509, s.now), sameID):
		next.action, next.why = actionRevokeWithdrawn, "the upstream CA has withdrawn its root"
	}
	return next
}

// renewal says whether the upstream must sign a new authority. The backoff never delays one that is needed to go on
// issuing, or for which a rotation waits.
func (s *situation) renewal(active *identity.Authority, r *identity.Rotation) (_ action, why string) {
	switch {
	case active == nil:
		return actionRenew, "there is no authority yet"
	case r.Phase == identity.RotationPrepare:
		return actionRenew, "a rotation needs it"
	case !s.backingOff && (active.Upstream != s.upstream || s.lacksRoot(active)):
		return actionRenew, "the upstream CA or its root has changed"
	case whyUnusable(active, s.now) != "" || !s.now.Before(halfLife(active)):
		return actionRenewAged, "half of the authority's lifetime is over"
	case s.backingOff:
		return "", ""
	case s.chainAged, s.signerEnds(active) && !s.now.Before(absenceDeadline(active)):
		return actionRenewAged, "a certificate in the chain expires soon"
	case s.constrained:
		return actionUnconstrain, "ca.name_constraint is off"
	}
	return "", ""
}

func halfLife(a *identity.Authority) time.Time {
	return a.NotBefore.Add(a.NotAfter.Sub(a.NotBefore) / 2)
}
