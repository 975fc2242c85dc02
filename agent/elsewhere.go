package agent

import (
	"context"
	"errors"
	"slices"
	"time"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
)

// secondTry holds the requests of a batch that other members may answer better, with the best result of each so far.
type secondTry struct {
	requests []*issueRequest
	results  []cache.Result
}

func (t *secondTry) add(r *issueRequest, res *cache.Result) {
	t.requests, t.results = append(t.requests, r), append(t.results, *res)
}

// finishBatch hands a member's results to the cache. Those that may be the fault of that member alone are first
// repeated at others, for which the rest do not wait.
func (a *Agent) finishBatch(ctx context.Context, first *link.Session, batch []*issueRequest, results []cache.Result) {
	var wrongClock, unreachable secondTry
	now := a.clock.Now()
	for i, r := range batch {
		res := &results[i]
		switch {
		case errors.Is(res.Err, errcode.ErrKubeUnreachable):
			unreachable.add(r, res)
		case errors.Is(res.Err, identity.ErrWrongTime) && mayBeInTime(r.evidence.Token, now), hasMisdated(res, now):
			wrongClock.add(r, res)
		default:
			a.finish(r, res, nil)
		}
	}

	// This round may last as long as cache.ChangedGrace, so it must not hold one of the queue's few workers. The link
	// runs one at a time. It has no such limit for a wrong clock, where the workers are the limit.
	if len(unreachable.requests) > 0 {
		a.secondTries.Go(func() { a.issueElsewhere(ctx, first, link.KubeUnreachable, unreachable) })
	}
	if len(wrongClock.requests) > 0 {
		a.issueElsewhere(ctx, first, link.WrongClock, wrongClock)
	}
}

// issueElsewhere finishes the requests with the results of other members, where those are better.
func (a *Agent) issueElsewhere(ctx context.Context, first *link.Session, cause link.Cause, try secondTry) {
	// The SVIDs in hand may confirm changed entries. Members that hang must not hold them up beyond cache.ChangedGrace,
	// or the workloads would lose identities that the first member has granted.
	if slices.ContainsFunc(try.results, func(r cache.Result) bool { return r.Err == nil }) {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, cache.ChangedGrace/2)
		defer cancel()
	}

	anyFailed := slices.ContainsFunc(try.results, func(r cache.Result) bool { return r.Err != nil })
	timeout := link.BetterDatesTimeout
	if anyFailed {
		timeout = link.CallTimeout
	}

	a.link.RetryTokenElsewhere(ctx, first, cause, timeout, func(ctx context.Context, s *link.Session) (bool, error) {
		got, err := a.issueAt(ctx, s, try.requests)
		var accepted, misdated bool
		for i := range got {
			misdated = misdated || hasMisdated(&got[i], a.clock.Now())
			if improves(&try.results[i], &got[i], s.Lags(), a.clock.Now()) {
				try.results[i], accepted = got[i], true
			}
		}
		if misdated && !accepted && !anyFailed {
			return false, link.ErrSameDates
		}
		return accepted, err
	})

	for i, r := range try.requests {
		a.finish(r, &try.results[i], nil)
	}
}

// improves reports whether another member's result is better than the first one. Nothing justifies an older view of the
// entries, so a member that lags behind what the agent has seen can only put better dates on the same SVIDs.
func improves(first, other *cache.Result, lags bool, now time.Time) bool {
	switch {
	case errors.Is(first.Err, errcode.ErrKubeUnreachable):
		return !lags && (other.Err == nil || isDecision(other.Err))
	case first.Err != nil:
		return !lags && other.Err == nil && errors.Is(first.Err, identity.ErrWrongTime)
	case other.Err != nil || hasMisdated(other, now):
		return false
	}
	return !lags || cache.SameEntries(first.SVIDs, other.SVIDs)
}

// isDecision reports whether an error is a refusal that no further member should be asked about.
func isDecision(err error) bool {
	return err != nil && !fault.Transient(err) && !errors.Is(err, identity.ErrWrongTime)
}

// isAboutKube reports whether a member that works has got no answer about a pod from its API server.
func isAboutKube(err error) bool {
	return errors.Is(err, errcode.ErrKubeUnreachable) || errors.Is(err, errcode.ErrKubeOverloaded) ||
		errors.Is(err, errcode.ErrJoinLapsed)
}

// jwtElsewhere returns the outcome at another member, if the first may be the fault of its member alone and the other
// is better.
func (a *Agent) jwtElsewhere(ctx context.Context, first jwtOutcome, token string,
	ask func(context.Context, *link.Session) (jwtOutcome, error)) jwtOutcome {
	cause, timeout := link.WrongClock, link.CallTimeout
	switch {
	case errors.Is(first.verdict, errcode.ErrKubeUnreachable):
		cause = link.KubeUnreachable
	case errors.Is(first.verdict, identity.ErrWrongTime) && mayBeInTime([]byte(token), a.clock.Now()):
	case first.misdated():
		timeout = link.BetterDatesTimeout
	default:
		return first
	}

	best := first
	a.link.RetryTokenElsewhere(ctx, first.at, cause, timeout, func(ctx context.Context, s *link.Session) (bool, error) {
		other, err := ask(ctx, s)
		switch {
		case err != nil:
			return false, err
		case first.misdated() && other.misdated():
			return false, link.ErrSameDates
		case cause == link.KubeUnreachable && isDecision(other.verdict):
			// A refusal names no revision, so it is not passed on. But this member can decide, and the agent moves
			// there if the member's stream shows that it does not lag.
			return true, nil
		case other.verdict != nil || s.Lags():
			return false, nil
		}
		best = other
		return true, nil
	})
	return best
}
