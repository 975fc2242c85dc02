package authority

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/ca/nameconstraint"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/internal/chaintrial"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// This file keeps a prepared authority from signing while its chain would break something that works today.

// newChain names that wait.
const newChain = "new-chain"

// activationGate is the whole gate of a prepared authority. r is empty for a step outside of a rotation.
func (s *Service) activationGate(ctx context.Context, fresh *identity.Authority, r *identity.Rotation) gate {
	g := s.cfg.Gates.ackGateOf(ctx, fresh, r)
	// An old agent that was away when a change of the algorithm began acknowledges the new bundle too.
	algorithm := s.cfg.Gates.algorithmGate(ctx, r)
	algorithm.waiting = slices.DeleteFunc(algorithm.waiting, func(w waiter) bool {
		return slices.ContainsFunc(g.waiting, func(other waiter) bool { return other.name == w.name })
	})
	for _, more := range []gate{s.chainGate(ctx, fresh, r), s.mountGate(fresh, g.leader).of(r), algorithm} {
		g.waiting = append(g.waiting, more.waiting...)
		g.total, g.timed = g.total+len(more.waiting), g.timed || more.timed
	}
	return g
}

// replacesLostRoot reports whether the upstream cluster rejects this cluster's SVIDs until fresh signs. A cluster that
// is only now moving under its upstream has no calls with it that could be failing.
func (s *Service) replacesLostRoot(fresh *identity.Authority) bool {
	active, ok := s.findAuthority(fresh.Kind, "", identity.AuthorityActive)
	return ok && active.Upstream == fresh.Upstream && s.hasLostRoot(active)
}

// mountGate waits for the pods that mount the bundle. They get no time after a lost root, because calls are failing
// already and the kubelets catch up by themselves.
//
// Only the leader writes what they mount, so a follower goes by the leader's report. Without one, a follower's own
// record shows no write, and the gate stays shut.
func (s *Service) mountGate(fresh *identity.Authority, leader *presence.Report) gate {
	gates := s.cfg.Gates
	if fresh.Kind == identity.AuthorityX509 && (!gates.cfg.Holders.BringsRoot(fresh) || s.replacesLostRoot(fresh)) {
		return gate{}
	}
	if leader != nil {
		return gates.kubeletGate(leader.KubeletsNeed, leader.Unpublished)
	}
	return gates.kubeletGate(gates.cfg.KubeletsNeed(fresh.Kind, presence.MountedKey(fresh)))
}

// chainGate has the waiter newChain, or none. The wait ends in time to replace the active authority before it expires.
// There is no wait if staying is worse than any new chain, because the authority is stolen or its root is lost.
func (s *Service) chainGate(ctx context.Context, fresh *identity.Authority, r *identity.Rotation) gate {
	g := gate{at: s.cfg.Now()}
	active, ok := s.findAuthority(fresh.Kind, "", identity.AuthorityActive)
	if !ok || fresh.Kind != identity.AuthorityX509 || r.Compromised || whyUnusable(active, g.at) != "" {
		return g
	}
	if s.replacesLostRoot(fresh) {
		return g
	}

	var reasons []string
	broken, err := s.trial.TryHolds(ctx, active, fresh)
	for _, b := range broken {
		reasons = append(reasons, b.String())
	}
	if err != nil {
		reasons = append(reasons, err.Error())
	}
	if len(reasons) == 0 {
		return g
	}

	g.after(scheduledActivation(active), g.at, newChain, "under the new chain, "+strings.Join(reasons, "; "))
	if !g.open() && r.AckDeadline == defaultAckDeadline {
		w := &g.waiting[0]
		w.member = true // so that the deadline does not count
		w.because += ". The default deadline does not end this wait. It ends at " + w.until.UTC().Format(time.RFC3339)
	}
	return g
}

// ackDeadlineOr is deadlineOr for the activation. Only a deadline that an operator chose ends the wait for a new chain,
// so a chosen one always differs from the default, if only by a nanosecond. That works at every feature level.
func ackDeadlineOr(asked *durationpb.Duration, otherwise time.Duration) (time.Duration, error) {
	d, err := deadlineOr(asked, otherwise)
	if asked != nil && d == defaultAckDeadline {
		d += time.Nanosecond
	}
	return d, err
}

// activatedByRotation reports whether a running rotation will activate the prepared X.509 authority.
func (s *Service) activatedByRotation() bool {
	r, _ := s.rotation(identity.AuthorityX509)
	return activates(&r)
}

// heldRenewal describes a prepared authority that waits for its chain outside of a rotation, or returns nil.
func (s *Service) heldRenewal(ctx context.Context) *adminv1.AuthorityResponse {
	fresh, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityPrepared)
	if !ok || s.activatedByRotation() {
		return nil
	}
	g := s.chainGate(ctx, fresh, &identity.Rotation{})
	if g.open() {
		return nil
	}
	return answer(fresh, fresh.State, g, false)
}

// examineChains reports what the prepared authority's chain would break, and what the active one's has broken.
func (s *Service) examineChains(ctx context.Context, x *checks.Report) {
	active, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive)
	if !ok {
		return
	}
	try := func(old, next *identity.Authority) []chaintrial.Breakage {
		broken, err := s.trial.Try(ctx, old, next)
		if err != nil {
			x.Put(finding.Finding{
				Severity: checks.Notice,
				Subject:  place.Authority(next.Kind, next.ID),
				Problem:  "under this authority's chain, " + err.Error(),
				Remedy:   "fix any other findings, and run this check again",
			})
		}
		// The setting has a finding of its own, which says that rustls rejects every SVID.
		return slices.DeleteFunc(broken, func(b chaintrial.Breakage) bool {
			return s.cfg.Keys.NameConstraint && !b.Holds && slices.Equal(b.Verifiers, []string{nameconstraint.Rustls})
		})
	}
	has := func(list []chaintrial.Breakage, b chaintrial.Breakage) bool {
		return slices.ContainsFunc(list, func(other chaintrial.Breakage) bool { return other.String() == b.String() })
	}

	today := try(s.predecessorOf(active), active)
	var held []chaintrial.Breakage
	if fresh, ok := s.findAuthority(active.Kind, "", identity.AuthorityPrepared); ok {
		for _, b := range try(active, fresh) {
			switch {
			case b.Holds:
				held = append(held, b)
				x.Put(s.holdFinding(active, fresh, b))
			case !has(today, b):
				x.Put(chainFinding(fresh, "this prepared authority's", b))
			}
		}
	}
	for _, b := range today {
		if !has(held, b) {
			x.Put(chainFinding(active, "this authority's", b))
		}
	}
}

// EntryWarnings says which libraries would reject an entry's X.509-SVIDs under the active authority's chain.
func (s *Service) EntryWarnings(e *identity.Entry) []string {
	if active, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive); ok {
		return s.trial.EntryWarnings(active, e)
	}
	return nil
}

// AccountWarnings is EntryWarnings for the certificates of an ACME account.
func (s *Service) AccountWarnings(a *identity.ACMEAccount) []string {
	if active, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive); ok {
		return s.trial.AccountWarnings(active, a)
	}
	return nil
}

// holdFinding describes a failure for which the prepared authority waits.
func (s *Service) holdFinding(active, fresh *identity.Authority, b chaintrial.Breakage) finding.Finding {
	discard, force := "countersign bundle revoke "+fresh.ID, "countersign bundle activate --ignore "+newChain
	if s.activatedByRotation() && s.busy(active.Kind) {
		discard, force = "countersign bundle rollback", "countersign bundle change --ignore "+newChain
	}
	return finding.Finding{
		Severity: checks.Warning,
		Subject:  place.Authority(fresh.Kind, fresh.ID),
		Problem: fmt.Sprintf("under this prepared authority's chain, %s. This delays the activation until %s "+
			"at the latest", b, scheduledActivation(active).UTC().Format(time.RFC3339)),
		Remedy: fmt.Sprintf("%s. If you change the upstream CA, discard this authority afterwards with %q. "+
			"To accept the failure instead, use %q", b.Remedy, discard, force),
	}
}

// chainFinding describes a failure that delays nothing.
func chainFinding(a *identity.Authority, whose string, b chaintrial.Breakage) finding.Finding {
	severity := checks.Warning
	if b.Minor() {
		severity = checks.Notice
	}
	return finding.Finding{
		Severity: severity,
		Subject:  place.Authority(a.Kind, a.ID),
		Problem:  "under " + whose + " chain, " + b.String(),
		Remedy:   b.Remedy + ". After a change of the upstream CA, run: `countersign bundle rotate`",
	}
}

// predecessorOf returns the authority that signed before the active one, or else the active one itself.
func (s *Service) predecessorOf(active *identity.Authority) *identity.Authority {
	last := active
	for _, a := range s.cfg.State.Authorities() {
		if a.Kind == active.Kind && a.RetiredAt.After(last.RetiredAt) {
			last = &a
		}
	}
	return last
}
