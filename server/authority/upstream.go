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
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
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
	// misnamed says that made is only a fallback, because its chain excludes its common name.
	misnamed bool

	// since holds when this leader first saw each root (DER) in the bundle. All parties already trust the active
	// authority's root. The leader cannot know how long the others have been there.
	since map[string]time.Time
	// The failed signatures in a row, and the steady time of the next attempt.
	failures int
	retryAt  time.Time
	// The signatures in a row that were outdated at once, and the steady time of the next renewal before half-life.
	outdated       int
	earlyRenewalAt time.Time
	// ID of the active authority that the upstream would not replace by one without our name constraint
	constrains string
	givenUpAt  map[string]time.Time // the steady time of the next check of each authority under a withdrawn root, by ID
	reports    chan identity.Below  // of the Follow that runs
	sent       *identity.Below
	sentAt     uint64 // the sequence of the upstream's bundle when that report was sent

	held      []identity.AuthorityKind // of the ML-DSA keys that were left out when the bundle was last stored
	ackedHeld []identity.AuthorityKind // the same, for the bundle that all parties have

	acked               uint64 // the upstream bundle sequence that all parties have
	awaited, awaitedOwn uint64 // the upstream sequence that they need next, and our sequence that includes it

	mu      sync.Mutex
	pending *identity.Above // the upstream's bundle, until it is stored; guarded by mu
	latest  *identity.Above // the upstream's last bundle; guarded by mu
	newest  uint64          // the highest sequence of any bundle; guarded by mu
	news    bool            // a bundle has arrived since the last step; guarded by mu

	nextReports chan identity.Below // of the latest Follow, which the next step takes as reports; guarded by mu
}

func (s *Service) newUpstreamLoop() *upstreamLoop {
	return &upstreamLoop{
		Service: s, up: s.cfg.Upstream, since: map[string]time.Time{}, givenUpAt: map[string]time.Time{},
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

const followFailed = "cannot fetch the upstream's roots; issuance continues with the known roots"

// follow calls Follow repeatedly. Each call gets a new channel, because an unread report is stale.
func (u *upstreamLoop) follow(ctx context.Context) {
	task.Task{
		Name: "follow the upstream's roots", ReportedBy: "issuing",
		Log: u.cfg.Log.With("upstream", u.up.String()), Message: followFailed,
		Backoff: retry.Backoff{Min: upstreamRetryFirst, Max: upstreamRetryMost},
	}.Run(ctx, func(ctx context.Context, healthy func()) error {
		reports := make(chan identity.Below, 1)
		u.mu.Lock()
		u.nextReports = reports
		u.mu.Unlock()
		u.WakeUpstream()
		// A rejected root ends the attempt, so that a later one finds out whether an admin has allowed that root.
		attempt, reject := context.WithCancelCause(ctx)
		defer reject(nil)
		err := u.up.Follow(attempt, reports, func(f *identity.Above, err error) {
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
		f, err = u.withUsableRoots(f)
		err = cmp.Or(u.learnRevoked(f), err)
	}
	if u.noteFollow(err) {
		u.cfg.Log.Warn(followFailed, "upstream", u.up.String(), "error", err)
	}
	if err != nil || f == nil {
		return
	}
	u.upstream.noteKeys(f.JWT, u.knownEarlier, u.cfg.Now())
	lost := u.belowLostRoots(f)

	u.mu.Lock()
	if f.Sequence < u.newest { // a restore raises the sequence, so this comes from a member that is behind
		lost = nil
	}
	u.upstream.setBundle(f, lost...)
	u.pending, u.latest, u.news, u.newest = f, f, true, max(u.newest, f.Sequence)
	u.mu.Unlock()
	u.WakeUpstream()
}

// step does what is due, and returns the time until something may be due again, also with an error. A failure to
// have an authority signed or to store the upstream's bundle outlasts the step, so upstreamHealth holds it instead.
func (u *upstreamLoop) step(ctx context.Context) (time.Duration, error) {
	u.mu.Lock()
	news := u.news
	u.news = false
	if u.nextReports != nil {
		u.reports, u.sent, u.nextReports = u.nextReports, nil, nil
	}
	u.mu.Unlock()
	if news { // an operator may have just repaired the upstream, so retry at once
		u.failures, u.retryAt = 0, time.Time{}
	}
	u.storePending(ctx)
	waits := u.acknowledge(ctx)
	u.sendReport()

	wait, err := u.execute(ctx, plan(u.observe()))
	if waits {
		wait = min(wait, rotatePoll)
	}
	return wait, err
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
			u.cfg.Keys.SealedBefore(u.made) || u.hasOtherAlgorithm(u.made)) {
		u.made = nil
	}
	if u.made == nil || u.misnamed {
		if err := u.askUpstream(ctx, active); err != nil {
			return err
		}
	}
	a := *u.made
	if err := u.acceptChain(&a); err != nil {
		u.made = nil
		return err
	}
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
	u.backOffIfOutdated(&a)
	u.cfg.Log.Info("created an authority signed by the upstream CA",
		"upstream", u.up.String(), "authority", a.ID, "state", a.State, "not_after", a.NotAfter)
	if u.endsPin(active, &a) {
		u.cfg.Log.Warn("the root is about to change; once the new authority signs, agents need the new ca_pin to start",
			"old_pin", pinOf(active.Anchor()), "new_pin", pinOf(a.Anchor()))
	}
	return nil
}

// acceptChain rejects a new authority below a key that is not trusted, because even a prepared authority adds its root
// to the bundle. It also removes the rejected roots from the record, on which the bundle may fall back.
func (u *upstreamLoop) acceptChain(a *identity.Authority) error {
	switch taint := u.upstreamView().taintAbove(a); {
	case taint.revoked:
		return errUpstreamRevoked
	case taint.id != "":
		return fmt.Errorf("the upstream cluster still signs with its tainted authority %s", taint.id)
	}

	accepted, rejection := u.acceptedRoots(a.Roots)
	if !contains(accepted, a.Anchor()) {
		return rejection
	}
	a.Roots = accepted
	return u.checkUnbanned(a)
}

// backOffIfOutdated keeps the leader from asking again and again while the upstream signs under a root that it does not
// publish, or with an authority that it has retired. Any other signature ends the backoff.
func (u *upstreamLoop) backOffIfOutdated(signed *identity.Authority) {
	if v := u.upstreamView(); !v.lacksRoot(signed) && !v.signerEnds(signed) {
		u.outdated, u.earlyRenewalAt = 0, time.Time{}
		return
	}
	u.outdated++
	u.earlyRenewalAt = u.cfg.Clock.Steady().Add(min(upstreamRetryFirst<<min(u.outdated, 12), earlyRenewalMax))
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
	u.since[string(active.Anchor())] = time.Time{}
	for _, der := range bundle {
		if _, ok := u.since[string(der)]; !ok {
			u.since[string(der)] = now
		}
	}
	maps.DeleteFunc(u.since, func(der string, _ time.Time) bool { return !contains(bundle, []byte(der)) })
}
