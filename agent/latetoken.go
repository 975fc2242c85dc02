package agent

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/fault"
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
// is terminating and will never get one.
func tokenNeeded(who string, ev *identity.Evidence) error {
	if !attestor.IsVolume(who) || len(ev.Token) > 0 || ev.Pod != "" {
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
