package authority

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/state/featurelevel"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/rpc"
)

// Upstream is the CA above the trust domain. It signs our authority and supplies the roots that verify it.
type Upstream interface {
	ca.Upstream
	// Follow must call tell with the upstream's roots and, for another Countersign, its JWT keys: at once, after each
	// change, and on recovering from an error. It must call tell with an error whenever they are unavailable. It
	// returns when ctx ends, or with an error, after which it is called again. keys yields all of this cluster's JWT
	// keys, initially and after each change; an upstream may ignore it.
	Follow(ctx context.Context, keys <-chan identity.Below, tell func(*identity.Above, error)) error
}

const (
	upstreamRetryFirst = time.Second
	upstreamRetryMost  = time.Minute
	upstreamPoll       = 15 * time.Second // the longest delay; changes of the state also wake the loop
	// upstreamKeyLife is how long the upstream's JWT keys stay valid after contact is lost.
	upstreamKeyLife = 30 * 24 * time.Hour
	// earlyRenewalMax is the longest backoff between renewals before half-life.
	earlyRenewalMax = time.Hour
	// lastMoment is how long before the active authority expires the next one is activated, even if parties lack its
	// root.
	lastMoment = time.Minute
)

// upstreamLoop maintains the authority under an upstream. It lives for one term of leadership, and the next leader
// rebuilds its state.
type upstreamLoop struct {
	*Service
	up   Upstream
	made *identity.Authority // signed and not stored yet

	// since holds when this leader first saw each root (DER) in the bundle. All parties already trust the active
	// authority's root. The leader cannot know how long the others have been there.
	since         map[string]time.Time
	failures      int
	earlyRenewals int       // renewals before half the life was over
	retryAt       time.Time // a Clock.Steady time
	// ID of the active authority that the upstream would not replace by one without our name constraint
	constrains string
	givenUpAt  map[string]time.Time // the steady time of the next check of each authority under a withdrawn root, by ID
	taintsSeen map[taintAbove]bool
	keys       chan identity.Below // of the Follow that runs
	sent       *identity.Below

	acked               uint64 // the upstream bundle sequence that all parties have
	awaited, awaitedOwn uint64 // the upstream sequence that they need next, and our sequence that includes it

	mu      sync.Mutex
	pending *identity.Above // the upstream's bundle, until it is stored; guarded by mu
	latest  *identity.Above // the upstream's last bundle; guarded by mu
	lost    []string        // belowLostRoots of latest; guarded by mu
	news    bool            // a bundle has arrived since the last step; guarded by mu

	nextKeys chan identity.Below // of the latest Follow, which the next step takes as keys; guarded by mu
}

func (s *Service) newUpstreamLoop() *upstreamLoop {
	return &upstreamLoop{
		Service: s, up: s.cfg.Upstream, since: map[string]time.Time{}, givenUpAt: map[string]time.Time{},
		taintsSeen: map[taintAbove]bool{},
	}
}

// RunUpstream renews the x509 authority under the upstream and copies the upstream's bundle, until ctx ends.
func (s *Service) RunUpstream(ctx context.Context) error {
	u := s.newUpstreamLoop()
	if u.up == nil {
		u.forgetUpstream(ctx)
		return nil
	}
	defer func() {
		s.upstream.setSign(nil, time.Time{})
		s.upstream.setStore(nil)
		s.upstream.setBundle(nil)
		s.noteFollow(nil)
	}()
	s.awaitFirstLevel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { u.follow(ctx) })
	task.Task{
		Name:    "renew the authority under the upstream",
		Log:     s.cfg.Log.With("upstream", u.up.String()),
		Message: "cannot update the authority that the upstream CA signs; retrying",
		Wake:    s.upstreamWake,
	}.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		wait, err := u.step(ctx)
		return wait, task.RetryAfter(wait, errors.Join(err, task.Reported("issuing", s.upstream.failure())))
	})
	return nil
}

// awaitFirstLevel gives a new cluster a moment to raise its feature level, which its leader does at the same time.
// Before that, the store rejects an upstream's roots and authority, and advises an upgrade.
func (s *Service) awaitFirstLevel(ctx context.Context) {
	const poll, longest = 10 * time.Millisecond, 2 * time.Second
	ctx, cancel := context.WithTimeout(ctx, longest)
	defer cancel()
	for s.cfg.State.Level() <= featurelevel.NewCluster {
		if !retry.SleepOrWake(ctx, poll, s.upstreamWake) {
			return
		}
	}
}

const followFailed = "cannot fetch the upstream's roots; issuance continues with the known roots"

// follow calls Follow repeatedly. Each call gets a new channel, because an unread report is stale.
func (u *upstreamLoop) follow(ctx context.Context) {
	task.Task{
		Name: "follow the upstream's roots", ReportedBy: "issuing",
		Log: u.cfg.Log.With("upstream", u.up.String()), Message: followFailed,
		Backoff: retry.Backoff{Min: upstreamRetryFirst, Max: upstreamRetryMost},
	}.Run(ctx, func(ctx context.Context, healthy func()) error {
		keys := make(chan identity.Below, 1)
		u.mu.Lock()
		u.nextKeys = keys
		u.mu.Unlock()
		u.WakeUpstream()
		// A rejected root ends the attempt, so that a later one finds out whether an admin has allowed that root.
		attempt, reject := context.WithCancelCause(ctx)
		defer reject(nil)
		err := u.up.Follow(attempt, keys, func(f *identity.Above, err error) {
			if rejection := u.receiveAccepted(f, err); rejection != nil {
				reject(rejection)
			} else if err == nil {
				healthy()
			}
		})
		err = cmp.Or(context.Cause(attempt), err)
		if err == nil {
			err = errors.New("this member unexpectedly stopped receiving root certificate updates from the upstream CA")
		}
		if ctx.Err() == nil {
			u.noteFollow(err)
		}
		return err
	})
}

func (u *upstreamLoop) receive(f *identity.Above, err error) {
	if err == nil && f != nil {
		err = u.learnRevoked(f)
	}
	if u.noteFollow(err) {
		u.cfg.Log.Warn(followFailed, "upstream", u.up.String(), "error", err)
	}
	if err != nil || f == nil {
		return
	}
	u.upstream.noteKeys(f.JWT, u.knownEarlier, u.cfg.Now())
	u.upstream.setBundle(f)
	lost := u.belowLostRoots(f)
	u.mu.Lock()
	u.pending, u.latest, u.news = f, f, true
	u.lost = lost
	u.mu.Unlock()
	u.WakeUpstream()
}

// step does what is due, and returns the time until something may be due again, also with an error. A failure to
// have an authority signed or to store the upstream's bundle outlasts the step, so upstreamHealth holds it instead.
func (u *upstreamLoop) step(ctx context.Context) (time.Duration, error) {
	u.mu.Lock()
	news := u.news
	u.news = false
	if u.nextKeys != nil {
		u.keys, u.sent, u.nextKeys = u.nextKeys, nil, nil
	}
	u.mu.Unlock()
	if news && u.failures > 0 { // an operator may have just repaired the upstream, so retry at once
		u.failures, u.retryAt = 0, time.Time{}
	}
	u.storePending(ctx)
	waits := u.acknowledge(ctx)
	u.reportUpstream()
	exposed, taintErr := u.followTaint(ctx)
	if taintErr != nil {
		taintErr = fmt.Errorf("cannot replace this cluster's authority after its upstream authority was tainted: %w",
			taintErr)
	}
	var lossErr error
	if !exposed {
		lossErr = errors.Join(u.followLoss(ctx), u.followHurry(ctx))
	}
	wait, err := u.stepAuthority(ctx)
	if waits || exposed {
		wait = min(wait, rotatePoll)
	}
	return wait, errors.Join(taintErr, lossErr, err)
}

func (u *upstreamLoop) stepAuthority(ctx context.Context) (time.Duration, error) {
	now := u.cfg.Now()
	var active, prepared *identity.Authority
	for _, a := range u.cfg.State.Authorities() {
		switch {
		case a.Kind != identity.AuthorityX509:
		case a.State == identity.AuthorityActive:
			active = &a
		case a.State == identity.AuthorityPrepared && (prepared == nil || whyUnusable(prepared, now) != ""):
			prepared = &a
		}
	}
	if prepared != nil && whyUnusable(prepared, now) != "" {
		if known, err := u.cfg.Clock.KnownTime(ctx); err != nil || whyUnusable(prepared, known) == "" {
			prepared = nil // ignore it, but do not drop it by a clock that may be wrong
		}
	}
	u.noteRoots(active, now)
	if prepared != nil {
		u.upstream.setSign(nil, now) // the authority exists, even if the last attempt reported an error
		return u.advance(ctx, active, prepared, now)
	}
	endErr := u.followEnd(ctx, active, now)
	if endErr != nil {
		endErr = fmt.Errorf("beginning a rotation: %w", endErr)
	}
	wanted := false
	if r, ok := u.rotation(identity.AuthorityX509); ok && r.Phase == identity.RotationPrepare {
		wanted = active != nil && active.ID == r.Old
	}
	due := active == nil || wanted || u.due(active, now)
	if !due && !u.constrainedForNothing(active) {
		u.upstream.setSign(nil, now) // the authority exists, even if the response was lost
		return upstreamPoll, errors.Join(endErr, u.endGivenUp(ctx), u.endBelowRetired(ctx))
	}
	return u.renewWithBackoff(ctx, active, now, wanted, due), endErr
}

// renewWithBackoff renews the authority unless an earlier attempt is too recent, and returns the time until the next
// step. wanted says that a rotation waits for the authority. Unless due, it only tries to lose the name constraint.
func (u *upstreamLoop) renewWithBackoff(ctx context.Context, active *identity.Authority, now time.Time,
	wanted, due bool) time.Duration {
	if left := u.retryAt.Sub(u.cfg.Clock.Steady()); left > 0 {
		return min(left, upstreamPoll)
	}
	if active != nil && !wanted && !u.givenUp(active) { // its age is the reason
		if _, err := u.cfg.Clock.TimeToAdd(ctx); err != nil {
			return upstreamPoll
		}
	}
	if err := u.renew(ctx, active, !due); err != nil {
		if ctx.Err() != nil {
			return upstreamPoll
		}
		wait := min(upstreamRetryFirst<<min(u.failures, 10), upstreamRetryMost)
		u.failures++
		u.retryAt = u.cfg.Clock.Steady().Add(wait)
		u.upstream.setSign(err, now)
		return min(wait, upstreamPoll)
	}
	u.failures, u.retryAt = 0, time.Time{}
	if active != nil && now.Before(halfLife(active)) {
		// Back off after an early renewal. An upstream that signs under a root it does not publish would trigger
		// another at once.
		u.earlyRenewals++
		u.retryAt = u.cfg.Clock.Steady().Add(min(upstreamRetryFirst<<min(u.earlyRenewals, 12), earlyRenewalMax))
	}
	u.upstream.setSign(nil, now)
	return 0
}

func halfLife(a *identity.Authority) time.Time {
	return a.NotBefore.Add(a.NotAfter.Sub(a.NotBefore) / 2)
}

// due reports whether the active authority is to be replaced: at half its life, or at once if it can sign nothing, or
// is given up, or its chain nears its end.
func (u *upstreamLoop) due(active *identity.Authority, now time.Time) bool {
	return u.givenUp(active) || whyUnusable(active, now) != "" || !now.Before(halfLife(active)) ||
		u.chainHasAged(active, now)
}

// givenUp reports whether an authority belongs to another upstream, or to a root that the upstream has withdrawn.
// It compares certificates and not keys, so that an extended root causes a renewal.
func (u *upstreamLoop) givenUp(active *identity.Authority) bool {
	if active.Upstream != u.up.String() {
		return true
	}
	u.mu.Lock()
	vouched := u.latest
	u.mu.Unlock()
	return vouched != nil && len(vouched.X509) > 0 && !contains(vouched.X509, active.Anchor())
}

func contains(certs [][]byte, der []byte) bool {
	return slices.ContainsFunc(certs, func(c []byte) bool { return bytes.Equal(c, der) })
}

// renew has the upstream sign a new authority and stores it: the first as active, later ones as prepared. If storing
// fails, without a quorum or at too low a level, the next call reuses the signed authority. With free, it accepts only
// an authority without our name constraint.
func (u *upstreamLoop) renew(ctx context.Context, active *identity.Authority, free bool) error {
	if u.made != nil &&
		(u.made.NotAfter.Sub(u.cfg.Now()) < u.made.NotAfter.Sub(u.made.NotBefore)/2 ||
			u.cfg.Keys.SealedBefore(u.made)) {
		u.made = nil
	}
	if u.made == nil {
		ctx, cancel := context.WithTimeout(ctx, rpc.AttestTime)
		defer cancel()
		a, err := u.cfg.Keys.makeUnder(ctx, u.up)
		if err != nil {
			return err
		}
		if err := u.compareWithRequest(&a, active == nil); err != nil {
			return err
		}
		u.made = &a
	}
	a := *u.made
	if u.anyRevoked(append([][]byte{a.Anchor()}, a.Chain...)) { // even a prepared authority adds its root to the bundle
		u.made = nil
		return errUpstreamRevoked
	}
	accepted, rejection := u.acceptedRoots(a.Roots)
	if !contains(accepted, a.Anchor()) {
		u.made = nil
		return rejection
	}
	if err := u.checkUnbanned(&a); err != nil {
		u.made = nil
		return err
	}
	a.Roots = accepted // the bundle may fall back on this list
	// an upstream member's version or configuration adds the constraint, so retrying would not help
	if free && u.constrained(&a) {
		u.constrains, u.made = active.ID, nil
		return nil
	}
	// The outcome is recorded by every member, as a change of the bundle.
	err := u.cfg.RPC.Record(ctx, audit.Event{
		Action: audit.AuthorityCreate, Outcome: audit.Attempted, Subjects: []string{string(a.Kind) + " " + a.ID},
		NotAfter: a.NotAfter,
		Details:  audit.Details{{Key: "upstream", Value: a.Upstream}},
	})
	if err != nil {
		return fmt.Errorf("writing the audit record for the new authority: %w", err)
	}
	if active == nil {
		a.State = identity.AuthorityActive
		a, err = u.cfg.State.CreateAuthority(ctx, a)
	} else {
		a.State = identity.AuthorityPrepared
		a, err = u.cfg.State.PrepareAuthority(ctx, u.cfg.Clock.TimeOnRecord(ctx), a)
	}
	if err != nil {
		return fmt.Errorf("storing the authority that the upstream CA signed: %w", err)
	}
	u.cfg.Clock.Observe("prepared "+a.ID, a.PreparedAt)
	u.made = nil
	u.cfg.Log.Info("created an authority signed by the upstream CA",
		"upstream", u.up.String(), "authority", a.ID, "state", a.State, "not_after", a.NotAfter)
	if u.endsPin(active, &a) {
		u.cfg.Log.Warn("the root is about to change; once the new authority signs, agents need the new ca_pin to start",
			"old_pin", pinOf(active.Anchor()), "new_pin", pinOf(a.Anchor()))
	}
	return nil
}

// advance activates the prepared authority once everyone who must trust its root had the time to learn it.
func (u *upstreamLoop) advance(ctx context.Context, active, prepared *identity.Authority,
	now time.Time) (time.Duration, error) {
	if prepared.Upstream != u.up.String() || whyUnusable(prepared, now) != "" {
		if err := u.cfg.State.DropAuthority(ctx, now, prepared.Kind, prepared.ID); err != nil {
			return upstreamRetryFirst, fmt.Errorf("dropping the unusable prepared authority %s: %w", prepared.ID, err)
		}
		return upstreamRetryFirst, nil
	}
	// A rotation in its revoke phase activates nothing, and may wait longer than the active authority lasts.
	if u.activatedByRotation() {
		return upstreamPoll, nil // LeadRotations activates it
	}
	if u.mustNotSign(prepared) {
		return upstreamRetryFirst, u.dropAuthority(ctx, prepared)
	}
	if g := u.chainGate(ctx, prepared, &identity.Rotation{}); !g.open() && u.rotates() {
		u.cfg.Log.Debug("waiting to activate the prepared authority", "authority", prepared.ID, "for", g.names())
		// This wait may last for months, so the earlier authorities must not depend on it.
		err := errors.Join(u.endGivenUp(ctx), u.endBelowRetired(ctx))
		return min(g.waiting[0].until.Sub(now), upstreamPoll), err
	}
	root := prepared.Anchor()
	since, seen := u.since[string(root)]
	at, _ := u.cfg.Clock.EventTime("prepared "+prepared.ID, prepared.PreparedAt, now)
	// If the CA pin ends, the wait is also the operator's notice, so it counts even for a root that is long known.
	if !at.IsZero() && (!seen || at.Before(since) || u.endsPin(active, prepared)) {
		since, seen = at, true // the root has been in the bundle at least since the authority was prepared
	}
	left := u.settle() - now.Sub(since)
	switch {
	case seen && (since.IsZero() || left <= 0):
		if g := u.cfg.Gates.ackGate(ctx, prepared); !g.open() && u.rotates() && active != nil &&
			active.NotAfter.Sub(now) >= lastMoment && now.Sub(at) < defaultAckDeadline {
			u.cfg.Log.Debug("waiting to activate the prepared authority", "authority", prepared.ID, "for", g.names())
			return upstreamRetryFirst, nil
		}
	case active == nil || active.NotAfter.Sub(now) < lastMoment:
		u.cfg.Log.Warn(
			"activating the next authority early because the active one is about to expire; workloads without the "+
				"new root will reject new SVIDs",
			"authority", prepared.ID)
	case !seen:
		return upstreamRetryFirst, nil // our own state is behind
	default:
		return min(left, upstreamPoll), nil
	}
	if active != nil { // the waits above relied on this member's clock
		known, err := u.timeToActivate(ctx, active)
		if err != nil {
			return upstreamPoll, nil
		}
		if known.Before(now) { // the clock was set back, so the step may not be due
			return upstreamRetryFirst, nil
		}
	}
	if err := u.activate(ctx, prepared, false); err != nil {
		return upstreamRetryFirst, fmt.Errorf("activating the prepared authority %s: %w", prepared.ID, err)
	}
	u.cfg.Log.Info("activated an authority signed by the upstream CA",
		"authority", prepared.ID, "not_after", prepared.NotAfter)
	return 0, nil
}

// settle is how long a root must have been in the bundle before anything is signed below it.
func (u *upstreamLoop) settle() time.Duration {
	if u.cfg.RootSettle != 0 {
		return u.cfg.RootSettle
	}
	return 2 * max(u.cfg.State.Bundle().RefreshHint, time.Minute)
}

func (u *upstreamLoop) noteRoots(active *identity.Authority, now time.Time) {
	bundle := u.cfg.State.Bundle().X509
	if active != nil {
		u.since[string(active.Anchor())] = time.Time{}
	}
	for _, der := range bundle {
		if _, ok := u.since[string(der)]; !ok {
			u.since[string(der)] = now
		}
	}
	maps.DeleteFunc(u.since, func(der string, _ time.Time) bool { return !contains(bundle, []byte(der)) })
}
