package agent

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/api"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// mayBeInTime reports whether a refusal with identity.ErrWrongTime may be the fault of the member's clock. That is so
// unless the token is a pod's that this node's clock refuses too. The agent does not read a provider's token, and
// without any token the refusal is about the agent's own SVID.
func mayBeInTime(token []byte, now time.Time) bool {
	c, err := attestor.ReadClaims(token)
	return err != nil || !now.Before(c.ValidFrom) && now.Before(c.ExpiresAt)
}

// hasMisdated is clock.Misdated for a response. Kept SVIDs may rightly be old, so only the start counts beside them.
func hasMisdated(res *cache.Result, now time.Time) bool {
	if res.Kept > 0 {
		return res.Starts().After(now)
	}
	return slices.ContainsFunc(res.SVIDs, func(s identity.X509SVID) bool {
		return clock.Misdated(s.NotBefore, s.NotAfter, now)
	})
}

// improves reports whether another member's response is better than the first one. Better dates do not justify an older
// view of the entries.
func improves(first, other *cache.Result, now time.Time) bool {
	if first.Err != nil || other.Err != nil {
		return other.Err == nil
	}
	current := other.Revision >= first.Revision || cache.SameEntries(first.SVIDs, other.SVIDs)
	return current && !hasMisdated(other, now)
}

// issueElsewhere replaces refusals and dates caused by a member's clock with the responses of other members.
func (a *Agent) issueElsewhere(ctx context.Context, first *link.Session, batch []*issueRequest,
	results []cache.Result) {
	var again []*issueRequest
	var at []int
	now, anyRefused := a.clock.Now(), false
	for i, r := range batch {
		refused := errors.Is(results[i].Err, identity.ErrWrongTime) && mayBeInTime(r.evidence.Token, now)
		if refused || hasMisdated(&results[i], now) {
			again, at = append(again, r), append(at, i)
		}
		anyRefused = anyRefused || refused
	}
	if len(again) == 0 {
		return
	}
	// The SVIDs in hand may confirm changed entries. Members that hang must not hold them up beyond cache.ChangedGrace,
	// or the workloads would lose identities that the first member has granted.
	if slices.ContainsFunc(results, func(r cache.Result) bool { return r.Err == nil }) {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, cache.ChangedGrace/2)
		defer cancel()
	}

	timeout := link.BetterDatesTimeout
	if anyRefused {
		timeout = link.CallTimeout
	}
	a.link.RetryTokenElsewhere(ctx, first, timeout, func(ctx context.Context, s *link.Session) (bool, error) {
		got, err := a.issueAt(ctx, s, again)
		var accepted, misdated bool
		for i := range got {
			misdated = misdated || hasMisdated(&got[i], a.clock.Now())
			if improves(&results[at[i]], &got[i], a.clock.Now()) {
				results[at[i]], accepted = got[i], true
			}
		}
		if misdated && !accepted && !anyRefused {
			return false, link.ErrSameDates
		}
		return accepted, err
	})
}

// logLateTokens logs once when pods' tokens start to block renewals, and once when that ends.
func (a *Agent) logLateTokens(err error) {
	if !errors.Is(err, identity.ErrWrongTime) && !a.lateLogged.Load() {
		return
	}
	n, _ := a.cache.LateTokens()
	switch {
	case n > 0 && a.lateLogged.CompareAndSwap(false, true):
		a.log.Warn("a pod's token has expired or is not valid yet: the pod keeps its SVID until that expires, "+
			"and gets a new one as soon as it has a valid token", "error", err)
	case n == 0 && a.lateLogged.CompareAndSwap(true, false):
		a.log.Info("the pods' service account tokens are valid again")
	}
}

// tokenNeeded returns an error for a volume that has no token yet, unless the members can tell by its pod whether it
// is terminating and will never get one. An older member would take the request for that of a plain process.
func (a *Agent) tokenNeeded(who string, ev *identity.Evidence) error {
	if !attestor.IsVolume(who) || len(ev.Token) > 0 || ev.Pod != "" && a.takesPods.Load() {
		return nil
	}
	return fmt.Errorf("%w: the kubelet has not sent the pod's service account token since this agent started. This "+
		"can take about two minutes", identity.ErrUnavailable)
}

// awaitsToken turns a member's answer that a pod without a token is not terminating into a failure that passes.
func awaitsToken(ev *identity.Evidence, err error) error {
	if err == nil || len(ev.Token) > 0 || ev.Pod == "" {
		return err
	}
	if answer := api.FromStatus(err); errors.Is(answer, identity.ErrPrecondition) {
		return fault.Unavailable(answer)
	}
	return err
}
