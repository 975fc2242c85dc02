package authority

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/audit/nodenames"
)

const (
	rotatePoll = time.Second // during a rotation; changes of the state also wake the loop
	rotateIdle = time.Minute // otherwise, to check whether one is due
	// How long a rotation waits for acknowledgements by default.
	defaultAckDeadline = 24 * time.Hour
	// The same for a compromised authority. Connected parties answer at once.
	urgentAckDeadline = 10 * time.Second
	// How long the SVIDs of a compromised authority stay trusted by default.
	urgentUseDeadline = time.Hour
	// How long the SVIDs of the rejected authority stay trusted after rollback --now.
	withdrawDeadline = 10 * time.Second
	// The deadlines of Rotating.Quick leave room for ackSettle, and for a busy agent to renew its own SVID.
	quickAckDeadline, quickUseDeadline = 10 * time.Second, 15 * time.Second
	// A scheduled rotation prepares at half of the authority's life and activates at five sixths.
	dueNumerator, dueDenominator = 5, 6
	// pauseAfter divides an authority's lifetime into the pause between the end of a rotation and the next scheduled
	// one.
	pauseAfter = 12
	// replaceRate is how many SVIDs of a tainted authority each member should replace per second at least. It sets the
	// period in a tainted bundle, which bounds how long an agent waits for its turn (see package push).
	replaceRate = 300
	maxSpread   = 10 * time.Minute
)

// rotations is the leader's in-memory status of the rotations.
type rotations struct {
	wake retry.Signal // wakes LeadRotations

	mu      sync.Mutex
	problem map[identity.AuthorityKind]string
	waits   map[identity.AuthorityKind]string // describes the waiters; empty: none
	waiting map[identity.AuthorityKind]int    // counts them, with those whose wait expires
}

// setProblem records why a rotation's step failed (empty: it did not).
func (r *rotations) setProblem(kind identity.AuthorityKind, problem string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.problem[kind] = problem
}

func (r *rotations) problemOf(kind identity.AuthorityKind) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.problem[kind]
}

// setWaiting records the waiters that need an operator. It omits waits that expire, such as for SVIDs signed before a
// recovery.
func (r *rotations) setWaiting(kind identity.AuthorityKind, g gate) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.waits[kind], r.waiting[kind] = "", len(g.waiting)
	lasting := slices.DeleteFunc(slices.Clone(g.waiting), func(w waiter) bool { return !w.until.IsZero() })
	if len(lasting) > 0 {
		first := g.waiterToWire(lasting[0], nodenames.Among(g.agents))
		r.waits[kind] = fmt.Sprintf("%d of %d participants, such as %s (%s)",
			len(lasting), g.total, waiterName(first), first.Because)
	}
}

func (s *Service) rotates() bool {
	return s.cfg.Rotating.Enabled
}

// rotation returns the current or last rotation of the kind.
func (s *Service) rotation(kind identity.AuthorityKind) (identity.Rotation, bool) {
	if !s.rotates() {
		return identity.Rotation{}, false
	}
	for _, r := range s.cfg.State.Rotations() {
		if r.Kind == kind {
			return r, true
		}
	}
	return identity.Rotation{}, false
}

// rotating reports whether a rotation of the kind is under way.
func (s *Service) rotating(kind identity.AuthorityKind) bool {
	r, ok := s.rotation(kind)
	return ok && !r.Ended()
}

// LeadRotations advances rotations while this member leads, whichever member began them. Each step depends only on the
// replicated state and may be repeated, so the leader may crash after any of them.
func (s *Service) LeadRotations(ctx context.Context) {
	if !s.rotates() {
		return
	}
	defer func() { // a former leader must not report an old status
		s.rotations.setProblem(identity.AuthorityX509, "")
		s.rotations.setProblem(identity.AuthorityJWT, "")
		s.rotations.setWaiting(identity.AuthorityX509, gate{})
		s.rotations.setWaiting(identity.AuthorityJWT, gate{})
	}()
	task.Task{
		Name: "rotate the authorities",
		Log:  s.cfg.Log, Message: "a rotation step failed; retrying",
		Backoff: retry.Backoff{Min: rotatePoll, Max: rotatePoll}, Wake: s.rotations.wake,
	}.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		wait := rotateIdle
		var errs []error
		for _, kind := range []identity.AuthorityKind{identity.AuthorityX509, identity.AuthorityJWT} {
			next, err := s.leadRotation(ctx, kind)
			problem := ""
			if err != nil {
				problem = err.Error()
				if r, ok := s.rotation(kind); ok && !r.Ended() { // the check knows nothing of one that cannot begin
					err = task.Reported("rotation", err)
				}
				errs = append(errs, fmt.Errorf("%s rotation: %w", kind, err))
			}
			s.rotations.setProblem(kind, problem)
			wait = min(wait, next)
		}
		errs = append(errs, s.recordLeftRoots(ctx))
		return wait, errors.Join(errs...)
	})
}

// leadRotation takes the next step and returns the delay until the next check.
func (s *Service) leadRotation(ctx context.Context, kind identity.AuthorityKind) (time.Duration, error) {
	if revived, err := s.revive(ctx, kind); revived || err != nil {
		return rotatePoll, err
	}
	r, ok := s.rotation(kind)
	if !ok || r.Ended() {
		return rotateIdle, errors.Join(s.dropUnasked(ctx, kind), s.scheduleRotation(ctx, kind))
	}
	// A gate must not open on stale state. This member may be partitioned and no longer the leader.
	if err := s.cfg.ReadBarrier(ctx); err != nil {
		return rotatePoll, fmt.Errorf("confirming that this member is still the leader: %w", err)
	}
	switch r.Phase {
	case identity.RotationPrepare:
		return rotatePoll, s.rotatePrepare(ctx, r)
	case identity.RotationActivate:
		return rotatePoll, s.rotateActivate(ctx, r)
	case identity.RotationRevoke:
		lull, err := s.rotateRevoke(ctx, r)
		return rotatePoll + lull, err
	}
	return rotateIdle, nil
}

// schedules reports whether the leader rotates authorities of the kind by itself. RunUpstream renews under an upstream,
// and for an HSM an operator must configure a new key.
func (s *Service) schedules(kind identity.AuthorityKind) bool {
	return !s.cfg.Rotating.Manual &&
		(kind != identity.AuthorityX509 || s.cfg.Upstream == nil && s.cfg.Keys.X509Key == nil)
}

// scheduledActivation returns when a scheduled rotation lets the authority's successor sign.
func scheduledActivation(a *identity.Authority) time.Time {
	return a.NotBefore.Add(a.NotAfter.Sub(a.NotBefore) / dueDenominator * dueNumerator)
}

// scheduleRotation begins a rotation at half of the active authority's life.
func (s *Service) scheduleRotation(ctx context.Context, kind identity.AuthorityKind) error {
	active, ok := s.findAuthority(kind, "", identity.AuthorityActive)
	if !ok || !s.schedules(kind) {
		return nil
	}
	life := active.NotAfter.Sub(active.NotBefore)
	due := func(now time.Time) bool {
		if now.Before(active.NotBefore.Add(life / 2)) {
			return false
		}
		last, ok := s.rotation(kind)
		if !ok || !now.Before(active.NotAfter.Add(-life/10)) {
			return true
		}
		ended, _ := s.cfg.Clock.EventTime(phaseOf(&last), last.PhaseAt, now)
		return !now.Before(ended.Add(life / pauseAfter)) // respect an operator's recent rollback
	}
	if !due(s.cfg.Now()) {
		return nil
	}
	now, err := s.cfg.Clock.TimeToAdd(ctx)
	if err != nil || !due(now) {
		return err
	}
	r := identity.Rotation{
		Kind: kind, Old: active.ID, Phase: identity.RotationPrepare, StartedAt: now, PhaseAt: now,
		Why:       "half of the life of authority " + active.ID + " is over",
		NotBefore: scheduledActivation(active),
		// Leaving some parties behind is better than letting the authority expire.
		AckDeadline: max(time.Second, active.NotAfter.Sub(now)-life/20),
	}
	if _, err := s.putRotation(ctx, r, 0); err != nil {
		return fmt.Errorf("beginning the scheduled rotation: %w", err)
	}
	s.WakeRotations()
	return nil
}

// putRotation records and replicates a step.
func (s *Service) putRotation(ctx context.Context, r identity.Rotation, ifRevision uint64) (identity.Rotation, error) {
	if err := s.cfg.RPC.Record(ctx, rotationEvent(&r)); err != nil {
		return r, err
	}
	r, err := s.cfg.State.PutRotation(ctx, s.cfg.Now(), r, ifRevision)
	if err == nil {
		s.cfg.Log.Info("rotation updated",
			"kind", r.Kind, "phase", r.Phase, "new", r.New, "old", r.Old, "why", r.Why)
	}
	return r, err
}

func rotationEvent(r *identity.Rotation, more ...audit.Detail) audit.Event {
	e := audit.Event{
		Action: audit.RotationChange, Outcome: audit.Attempted, Subjects: []string{string(r.Kind)},
		Details: audit.Details{
			{Key: "phase", Value: string(r.Phase)}, {Key: "new", Value: r.New}, {Key: "old", Value: r.Old},
			{Key: "why", Value: r.Why},
		},
	}
	e.Details = append(e.Details, more...)
	if r.Algorithm != "" {
		e.Details = append(e.Details, audit.Detail{Key: "algorithm", Value: string(r.Algorithm)})
	}
	if len(r.Ignore) > 0 {
		e.Details = append(e.Details, audit.Detail{
			Key: "ignored", Value: strings.Join(r.Ignore[:min(len(r.Ignore), maxNamed)], " "),
		})
	}
	return e
}

// enterPhase moves a rotation to the phase.
func (s *Service) enterPhase(ctx context.Context, r identity.Rotation, phase identity.RotationPhase) error {
	rev := r.Revision
	r.Phase, r.PhaseAt = phase, s.cfg.Clock.TimeOnRecord(ctx)
	_, err := s.putRotation(ctx, r, rev)
	s.WakeRotations()
	return err
}

func (s *Service) rotatePrepare(ctx context.Context, r identity.Rotation) error {
	active, ok := s.findAuthority(r.Kind, "", identity.AuthorityActive)
	if !ok {
		return fmt.Errorf("%w: there is no active %s authority to replace", identity.ErrPrecondition, r.Kind)
	}
	prepared, ok, err := s.usablePrepared(ctx, r.Kind)
	if err != nil {
		return err
	}
	if !ok && s.changeIsStuck(&r) {
		return s.abandonChange(ctx, r)
	}
	if !ok && r.Kind == identity.AuthorityX509 && s.cfg.Upstream != nil {
		s.WakeUpstream() // that loop prepares the authority
		return s.upstreamError()
	}
	if !ok {
		// the rotation may have begun at a member with another configuration
		if err := s.mayPrepare(r.Kind); err != nil {
			return err
		}
		a, err := s.prepareNew(ctx, r.Kind, r.Compromised)
		if err != nil {
			return err
		}
		prepared = &a
	}
	if prepared.Algorithm() != r.Algorithm { // an emergency has overtaken the change
		r.Algorithm = ""
	}
	r.New, r.Old = prepared.ID, active.ID
	return s.enterPhase(ctx, r, identity.RotationActivate)
}

// prepareNew makes an authority that signs nothing yet. A crash before it is stored leaves nothing: its key was in
// memory only.
// The active one vouches for it, unless that is compromised.
func (s *Service) prepareNew(ctx context.Context, kind identity.AuthorityKind,
	compromised bool) (identity.Authority, error) {
	if _, err := s.cfg.Clock.TimeToAdd(ctx); err != nil { // this member's clock dates the certificate
		return identity.Authority{}, fmt.Errorf("creating the %s authority: %w", kind, err)
	}
	alg, _ := s.nextAlgorithm(kind)
	a, err := s.cfg.Keys.makeAuthority(ctx, kind, alg, compromised)
	if err != nil {
		return a, fmt.Errorf("creating the %s authority: %w", kind, err)
	}
	if s.cfg.Compromised.Has(a.PublicKey) {
		return a, fmt.Errorf("%w: the key in ca.key belongs to a tainted and revoked authority, so agents reject it. "+
			"Set ca.key to a new key",
			identity.ErrPrecondition)
	}
	a.State = identity.AuthorityPrepared
	if active, ok := s.findAuthority(kind, "", identity.AuthorityActive); ok && kind == identity.AuthorityX509 &&
		len(active.Roots) == 0 && !compromised {
		key, err := s.cfg.Keys.Open(*active)
		if err != nil {
			return a, fmt.Errorf("cannot load the key of authority %s for cross-signing: %w", active.ID, err)
		}
		if a.Vouched, err = ca.Vouch(active, key, &a, s.cfg.Now()); err != nil {
			return a, err
		}
		if err := s.addStop(&a); err != nil {
			return a, err
		}
	}
	// The outcome is recorded by every member, as a change of the bundle.
	if err := s.cfg.RPC.Record(ctx, audit.Event{
		Action: audit.AuthorityCreate, Outcome: audit.Attempted, Subjects: []string{string(kind) + " " + a.ID},
		NotAfter: a.NotAfter,
		Details:  audit.Details{{Key: "state", Value: string(a.State)}},
	}); err != nil {
		return a, fmt.Errorf("writing the audit record for the new %s authority: %w", kind, err)
	}
	if a, err = s.cfg.State.PrepareAuthority(ctx, s.cfg.Now(), a); err != nil {
		return a, fmt.Errorf("storing the %s authority: %w", kind, err)
	}
	s.cfg.Clock.Observe("prepared "+a.ID, a.PreparedAt)
	s.cfg.Log.Info("prepared an authority", "kind", kind, "authority", a.ID, "not_after", a.NotAfter)
	return a, nil
}

// addStop has a new root sign the certificate that goes before its cross-certificate.
func (s *Service) addStop(a *identity.Authority) error {
	if a.Algorithm().PostQuantum() { // it would take the room of a cross-certificate
		return nil
	}
	key, err := s.cfg.Keys.Open(*a)
	if err != nil {
		return fmt.Errorf("loading the key of the new authority %s: %w", a.ID, err)
	}
	return ca.AddStop(a, key)
}

// phaseOf names the phase that a rotation is in.
func phaseOf(r *identity.Rotation) string { return string(r.Kind) + " " + string(r.Phase) }

// overdue reports whether the phase is past its deadline. watched says that this member's uptime confirms it,
// independently of the clock.
func (s *Service) overdue(r *identity.Rotation, deadline time.Duration) (over, watched bool) {
	if deadline <= 0 {
		return false, false
	}
	watched = s.cfg.Clock.SinceObserved(phaseOf(r), r.PhaseAt) >= deadline
	return watched || !s.cfg.Now().Before(r.PhaseAt.Add(deadline)), watched
}

// passGate lets a rotation proceed if the gate is open or the deadline has passed, and records the parties left behind.
// sure must confirm the time for a decision that relies on the clock, and for every step of a scheduled rotation.
func (s *Service) passGate(ctx context.Context, r *identity.Rotation, g gate, deadline time.Duration,
	sure func(context.Context) (time.Time, error)) (bool, error) {
	left := g.ignoring(r.Ignore)
	if r.Why != renewalReason { // the status is that of the stored rotation
		s.rotations.setWaiting(r.Kind, left)
	}
	over, watched := s.overdue(r, deadline)
	why := ""
	switch {
	case left.open() && len(left.waiting) == len(g.waiting):
	case left.open():
		why = "told to ignore them"
	case g.skipsAbsent && !slices.ContainsFunc(left.waiting, func(w waiter) bool { return !w.absent }):
		why = "the root stays the same, and the active authority expires soon"
	case !over, left.lacksMember() && !r.LastResort():
		return false, nil
	default:
		why = fmt.Sprintf("the deadline of %v is past", deadline.Round(time.Millisecond))
	}
	if !r.NotBefore.IsZero() || !watched && (g.timed || !left.open()) {
		// the clock was set back since the gate was evaluated
		if now, err := sure(ctx); err != nil || now.Before(g.at) {
			return false, err
		}
	}
	if why == "" {
		return true, nil
	}
	e := rotationEvent(r, audit.Detail{Key: "without", Value: strings.Join(g.names(), " ")},
		audit.Detail{Key: "because", Value: why})
	if err := s.cfg.RPC.Record(ctx, e); err != nil {
		return false, err
	}
	s.cfg.Log.Warn("the rotation is continuing without some agents or members; their connections may fail until they "+
		"catch up",
		"kind", r.Kind, "phase", r.Phase, "without", g.names(), "because", why)
	return true, nil
}

func (s *Service) rotateActivate(ctx context.Context, r identity.Rotation) error {
	fresh, ok := s.findAuthority(r.Kind, r.New, "")
	switch {
	case !ok, fresh.State == identity.AuthorityRevoked:
		return s.enterPhase(ctx, r, identity.RotationRolledBack) // an operator dropped it, or it expired unused
	case fresh.State == identity.AuthorityPrepared && s.mustNotSign(fresh):
		r.New = ""
		return s.enterPhase(ctx, r, identity.RotationPrepare) // that phase replaces it
	case fresh.State == identity.AuthorityPrepared && whyUnusable(fresh, s.cfg.Now()) != "":
		if now, err := s.cfg.Clock.TimeToAdd(ctx); err != nil || whyUnusable(fresh, now) == "" {
			return err
		}
		r.New = "" // it was made by a clock that was wrong, or long ago
		return s.enterPhase(ctx, r, identity.RotationPrepare)
	case fresh.State == identity.AuthorityPrepared:
		if ok, err := s.mayActivate(ctx, &r, fresh); !ok || err != nil {
			return err
		}
		if err := s.activate(ctx, fresh, false); err != nil {
			return err
		}
	}
	return s.enterPhase(ctx, r, identity.RotationRevoke)
}

// mayActivate decides whether the new authority of a rotation or a renewal may sign. It skips the gate if the active
// authority is unusable, because waiting would protect no party.
func (s *Service) mayActivate(ctx context.Context, r *identity.Rotation, fresh *identity.Authority) (bool, error) {
	active, signs := s.findAuthority(r.Kind, "", identity.AuthorityActive)
	if !signs || whyUnusable(active, s.cfg.Now()) != "" {
		now, err := s.cfg.Clock.TimeToAdd(ctx)
		return err == nil && whyUnusable(fresh, now) == "" && (!signs || whyUnusable(active, now) != ""), err
	}

	g := gate{at: s.cfg.Now()}
	if g.at.Before(r.NotBefore) {
		return false, nil
	}
	if s.rotates() {
		g = s.activationGate(ctx, fresh, r)
	}
	if automatic(r) && rootcert.In(fresh.Anchor(), active.Anchor()) && !g.at.Before(absenceDeadline(active)) {
		g.skipsAbsent = true
	}
	return s.passGate(ctx, r, g, r.AckDeadline, func(ctx context.Context) (time.Time, error) {
		return s.timeToActivate(ctx, active)
	})
}

// absenceDeadline returns when an automatic renewal under an unchanged root stops waiting for absent parties. They can
// verify the new SVIDs anyway, and a longer wait would shorten every SVID. A downstream cluster's authority ends with
// its signer and may last only hours, so that its last sixth would be shorter than an SVID.
func absenceDeadline(active *identity.Authority) time.Time {
	return times.Earlier(scheduledActivation(active), active.NotAfter.Add(-2*identity.DefaultX509TTL))
}

// timeToActivate is KnownTime, except that a single member trusts its own clock in the last twentieth of the active
// authority's lifetime.
func (s *Service) timeToActivate(ctx context.Context, active *identity.Authority) (time.Time, error) {
	now, err := s.cfg.Clock.KnownTime(ctx)
	if life := active.NotAfter.Sub(active.NotBefore); err != nil && s.cfg.Clock.Alone() &&
		!now.Before(active.NotAfter.Add(-life/20)) {
		return now, nil
	}
	return now, err
}

// activate makes an authority active and retires the previous one.
func (s *Service) activate(ctx context.Context, a *identity.Authority, back bool) error {
	if err := s.checkUnbanned(a); err != nil {
		return err
	}

	old, ok := s.findAuthority(a.Kind, "", identity.AuthorityActive)
	now := s.cfg.Clock.TimeOnRecord(ctx)
	err := s.changeState(ctx, a, identity.AuthorityActive, func() error {
		return s.cfg.State.ActivateAuthority(ctx, now, a.Kind, a.ID, back)
	})
	if err == nil && ok {
		s.cfg.Clock.Observe("retired "+old.ID, now)
	}
	return err
}

// changeState records a step of an authority before it is taken.
func (s *Service) changeState(ctx context.Context, a *identity.Authority, to identity.AuthorityState,
	write func() error) error {
	err := s.cfg.RPC.Record(ctx, audit.Event{
		Action: audit.AuthorityChange, Outcome: audit.Attempted, Subjects: []string{string(a.Kind) + " " + a.ID},
		Details: audit.Details{{Key: "from", Value: string(a.State)}, {Key: "to", Value: string(to)}},
	})
	if err == nil {
		err = write()
	}
	if err != nil {
		return fmt.Errorf("changing the state of %s authority %s to %s: %w", a.Kind, a.ID, to, err)
	}
	s.cfg.Log.Info("an authority changed state", "kind", a.Kind, "authority", a.ID, "state", to)
	return nil
}

func (s *Service) rotateRevoke(ctx context.Context, r identity.Rotation) (lull time.Duration, _ error) {
	old, ok := s.findAuthority(r.Kind, r.Old, "")
	switch {
	case ok && old.Hurried && r.Compromised: // even if it was revoked just as the theft was reported
		return 0, s.taint(ctx, &r, old)
	case !ok, old.State == identity.AuthorityRevoked: // or it expired and was swept
		if rest := s.alsoRevoked(&r); len(rest) > 0 {
			r.Old = rest[0].ID
			_, err := s.putRotation(ctx, r, r.Revision)
			return 0, err
		}
		return 0, s.enterPhase(ctx, r, identity.RotationDone)
	case s.wentBack(&r, old): // a rollback was interrupted before its second write
		r.New, r.Old, r.Why = r.Old, r.New, rollbackReason+"an admin"
		return 0, s.enterPhase(ctx, r, identity.RotationRevoke)
	case old.State != identity.AuthorityRetiring && old.State != identity.AuthorityTainted:
		return 0, fmt.Errorf("%w: the rotation cannot revoke the old authority %s, because it is %s. Activate "+
			"another authority, or roll back the rotation",
			identity.ErrPrecondition, old.ID, old.State)
	}
	theftUnrecorded := r.Compromised && s.hasCrossCertificates(r.Kind)
	if (r.Taint && old.State == identity.AuthorityRetiring) || theftUnrecorded {
		return 0, s.taint(ctx, &r, old)
	}
	earlier := s.alsoRevoked(&r)
	for _, a := range earlier {
		if a.State == identity.AuthorityRetiring || a.Hurried {
			return 0, s.taint(ctx, &r, a)
		}
	}
	g := s.revokeGate(ctx, &r, old)
	ok, err := s.passGate(ctx, &r, g, r.UseDeadline, s.cfg.Clock.KnownTime)
	if err != nil && !r.NotBefore.IsZero() && s.cfg.Clock.Alone() && !s.cfg.Now().Before(old.NotAfter) {
		// For a scheduled rotation, the sweep removes the old authority once the time is known. The next rotation must
		// not wait for that, or the active authority would expire.
		return 0, s.enterPhase(ctx, r, identity.RotationDone)
	}
	if !ok || err != nil {
		if r.UseDeadline > 0 {
			if near, _ := s.overdue(&r, max(r.UseDeadline-longestPoll, 1)); near { // a lull would pass the deadline
				return 0, err
			}
		}
		return g.lull(), err
	}
	for _, a := range append(earlier, old) { // the rotation is done once old is revoked
		if err := s.revoke(ctx, a); err != nil {
			return 0, err
		}
	}
	return 0, s.enterPhase(ctx, r, identity.RotationDone)
}

// taint has the SVIDs of an authority that a rotation revokes replaced at once.
func (s *Service) taint(ctx context.Context, r *identity.Rotation, old *identity.Authority) error {
	spread := s.spreadOf(s.cfg.Gates.settledUseGate(ctx, old))
	err := s.changeState(ctx, old, identity.AuthorityTainted, func() error {
		return s.cfg.State.TaintAuthority(ctx, s.cfg.Now(), old.Kind, old.ID, spread, r.Compromised || s.restored(old))
	})
	if err == nil {
		s.WakeRotations()
	}
	return err
}

// restored reports whether a restore has brought back a compromised authority below an upstream. Its taint then counts
// as a theft, because the record of whether its root must be banned is lost.
func (s *Service) restored(a *identity.Authority) bool {
	return len(a.Roots) > 0 && s.cfg.Compromised.Has(a.PublicKey)
}

// hasCrossCertificates reports whether an earlier root vouches for the active authority.
func (s *Service) hasCrossCertificates(kind identity.AuthorityKind) bool {
	active, ok := s.findAuthority(kind, "", identity.AuthorityActive)
	return ok && len(active.Vouched) > 0
}

// revoke takes an authority out of the bundle.
func (s *Service) revoke(ctx context.Context, a *identity.Authority) error {
	return s.changeState(ctx, a, identity.AuthorityRevoked, func() error {
		return s.cfg.State.RevokeAuthority(ctx, s.cfg.Now(), a.Kind, a.ID)
	})
}

// spreadOf returns the period over which agents should replace the gate's SVIDs.
func (s *Service) spreadOf(g gate) time.Duration {
	members := max(1, len(s.cfg.State.Members()))
	d := time.Duration(float64(g.svids) / float64(replaceRate*members) * float64(time.Second))
	return min(max(d, time.Second), maxSpread).Round(time.Millisecond)
}

// merged returns the sorted union of a and b.
func merged(a, b []string) []string {
	out := append(slices.Clone(a), b...)
	slices.Sort(out)
	return slices.Compact(out)
}
