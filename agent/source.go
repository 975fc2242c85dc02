package agent

import (
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/telemetry/trace"
)

// Updates calls send with the caller's full state, at once and on every change. It returns the error when ctx ends,
// send fails, or the identity is lost. It calls attest now and at every renewal.
//
// The error wraps identity.ErrDenied if the workload has no identity, and identity.ErrUnavailable if no member answers
// and no live SVID is cached. An Update is shared and must not be modified. An unchanged state keeps its pointer and is
// not sent again.
func (a *Agent) Updates(ctx context.Context, attest attestor.Func, send func(*identity.Update) error) error {
	wl, err := identify(ctx, attest)
	if err != nil {
		return err
	}
	s := &cache.Stream{Attest: attest, Wake: retry.NewSignal()}
	w, err := a.find(ctx, wl, s)
	wl.Wipe()
	if err != nil {
		return err
	}
	defer a.cache.Detach(w, s)
	var sent *identity.Update
	for {
		u, err := a.cache.Current(w, s, a.bundles.Load())
		if err != nil {
			return err
		}
		if u != sent {
			if err := send(u); err != nil {
				return err
			}
			sent = u
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-s.Wake:
		}
	}
}

// Current is what Updates would send first.
func (a *Agent) Current(ctx context.Context, attest attestor.Func) (*identity.Update, error) {
	wl, err := identify(ctx, attest)
	if err != nil {
		return nil, err
	}
	defer wl.Wipe()
	w, err := a.find(ctx, wl, nil)
	if err != nil {
		return nil, err
	}
	return a.cache.Current(w, nil, a.bundles.Load())
}

// AcceptedSelectors returns the selectors that a member accepted in its last answer about an attested workload, also if
// that was a recent refusal. It returns none if there is no such answer.
func (a *Agent) AcceptedSelectors(wl *attestor.Workload) []string {
	return a.cache.SelectorsOf(cache.Key(wl.Key, wl.Evidence.Token))
}

// Forget drops what is held for a workload that will not come again, such as a volume (see attestor.VolumeKey) that has
// been unmounted. Its streams end with identity.ErrDenied.
func (a *Agent) Forget(who string) {
	a.cache.Forget(who, fmt.Errorf("%w: the workload's volume is gone", identity.ErrDenied))
}

// identify attests the caller. The result is to be wiped.
func identify(ctx context.Context, attest attestor.Func) (*attestor.Workload, error) {
	wl, err := attest(ctx)
	if err != nil {
		return nil, fmt.Errorf("attesting the caller: %w", err)
	}
	if wl == nil || wl.Key == "" {
		return nil, fmt.Errorf("attesting the caller: %w: the calling process could not be identified",
			identity.ErrDenied)
	}
	return wl, nil
}

// find returns the workload with a live identity. A stream is attached to it before anything is read from it, so that
// no change is missed.
func (a *Agent) find(ctx context.Context, wl *attestor.Workload, s *cache.Stream) (*cache.Workload, error) {
	// Below feature level 11, a member may ignore that a name is unknown, and so give a secret that the name is denied.
	if wl.Unanswered != nil && !a.takesUnknownNames.Load() {
		return nil, wl.Unanswered
	}

	for try := 0; ; try++ {
		w, err := a.fetch(ctx, wl, outdatedRetries)
		if wl.Unanswered != nil && err != nil && !fault.Transient(err) {
			// An entry may need the name, and a refusal would make the caller drop what it has.
			return nil, wl.Unanswered
		}
		if err != nil || s == nil {
			return w, err
		}
		// A change may have dropped the workload since fetch. In that case, retry with the same evidence.
		if err = a.cache.Attach(w, s); err == nil || try == 2 || !fault.Transient(err) {
			return w, err
		}
	}
}

// outdatedRetries is how often a caller asks again because another change has overtaken the response. Changes often
// come in quick succession, and must not fail a caller that is entitled before and after each of them.
const outdatedRetries = 2

// fetch returns the workload with a live identity, from the cache or from a member. Concurrent callers share one
// request, and a refusal is cached briefly.
func (a *Agent) fetch(ctx context.Context, wl *attestor.Workload, retries int) (*cache.Workload, error) {
	if err := checkEvidence(&wl.Evidence); err != nil {
		return nil, err
	}
	began := time.Now()
	select {
	case <-a.loaded:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	key, now := cache.Key(wl.Key, wl.Evidence.Token), a.clock.Now()
	w, f, mine := a.cache.Find(key, now, a.link.NotReady() != nil)
	if f == nil && w.Refusal != nil && w.Refusal.Lifted(ctx) {
		now = a.clock.Now()
		w, f, mine = a.cache.Find(key, now, a.link.NotReady() != nil)
	}
	if f == nil {
		if w.Refusal != nil {
			return nil, w.Refusal.Err
		}
		return w, nil
	}
	var enough <-chan time.Time
	had := a.cache.Usable(w, now)
	if had {
		t := time.NewTimer(freshWait)
		defer t.Stop()
		enough = t.C
	}
	if mine {
		a.launch(ctx, a.callers, w, f, wl.Evidence)
	}
	for {
		select {
		case <-f.Done:
			if !mine {
				trace.Of(ctx).ServedBy(f.Span)
			}
			if f.Err != nil && !(fault.Transient(f.Err) && a.cache.Usable(w, a.clock.Now())) {
				if f.Outdated && retries > 0 {
					return a.fetch(ctx, wl, retries-1)
				}
				return nil, f.Err
			}
			if mine && !had && f.Err == nil && a.cfg.FirstSVID != nil { // one caller counts for all that share it
				a.cfg.FirstSVID(time.Since(began))
			}
			return w, nil
		case <-enough:
			if a.cache.Usable(w, a.clock.Now()) {
				return w, nil
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// Holds reports whether the agent serves this certificate to a workload now.
func (a *Agent) Holds(leaf []byte) bool { return a.cache.Holds(leaf, a.clock.Now()) }
