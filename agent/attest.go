package agent

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// memberOrder returns the members to attest at. It is called after a join token has added its addresses.
type memberOrder func() []string

// attest attests the node at any member. If that member's clock disagrees with the node's, it attests once more at
// another. The others may reject a misdated SVID, so the agent could not ask them for its workloads' SVIDs.
func (a *Agent) attest(ctx context.Context, timeout time.Duration) error {
	if err := a.attestAmong(ctx, a.link.Addresses, timeout); err != nil {
		return err
	}
	if !a.misdated(a.own.Load().Chain) || !a.canReattest() {
		return nil
	}
	others := slices.DeleteFunc(a.link.Addresses(), func(addr string) bool { return addr == a.attestedAt })
	if len(others) == 0 {
		return nil
	}
	if err := a.attestAmong(ctx, func() []string { return others }, link.AttemptTimeout); err != nil {
		a.log.Warn("could not attest at another member, whose clock might agree with this node's", "error", err)
	}
	return nil
}

// replaceRefusedSVID attests at once at the member that has ended the session, if it did so because the agent's SVID
// no longer counts. After a revocation the workloads are cut off meanwhile, and asking the other members first would
// wait for one that is down. If this fails, the next round asks them all.
func (a *Agent) replaceRefusedSVID(ctx context.Context, addr string, reason error) {
	refused := errors.Is(reason, identity.ErrUnauthenticated) && !errors.Is(reason, identity.ErrWrongTime)
	if !refused || a.cfg.Pod != nil || !a.canReattest() {
		return
	}
	thatMember := func() []string { return []string{addr} }
	if err := a.attestAmong(ctx, thatMember, link.AttemptTimeout); err != nil {
		a.log.Debug("cannot attest at the member that has refused the agent's SVID", "member", addr, "error", err)
	}
}

// attestAmong attests the node. Reusable evidence is simply presented again. An agent that joined by a token uses its
// lasting key, but first tries any token that may be unspent, because an operator creates one to give the agent a new
// identity.
func (a *Agent) attestAmong(ctx context.Context, members memberOrder, timeout time.Duration) error {
	join, ok := a.cfg.Credential.(*joinToken)
	if !ok {
		return a.attestBy(ctx, members, a.cfg.Credential, timeout)
	}
	token, err := join.read()
	if err == nil {
		a.token.Store(&token)
		a.link.SetSeeds(token.Addresses)
		join = JoinToken(token.Secret).(*joinToken) // keep this token even if the file changes
	}
	lasting := a.lastingCredential("")
	var refused error
	if lasting == nil || err == nil && !a.keyFile.Spent(token.Secret) {
		refused = a.attestByToken(ctx, members, join, token.Secret, timeout)
		if refused == nil {
			a.keyFile.Spend(token.Secret)
			return nil
		}
		if lasting == nil || ctx.Err() != nil || fault.Transient(refused) {
			return refused
		}
	}
	err = a.attestBy(ctx, members, lasting, timeout)
	switch {
	case err == nil:
		if refused != nil && a.keyFile.SpentAnother(token.Secret) {
			a.log.Warn("the new join token was rejected, so the agent keeps the identity of its persistent key",
				"error", refused)
		}
		a.keyFile.Spend(token.Secret)
		return nil
	case refused == nil || ctx.Err() != nil || fault.Transient(err):
		return err
	}
	return fmt.Errorf("%w; and %w", refused, err)
}

// attestByToken presents a join token. If the token is spent, this agent may have spent it and lost the response, so it
// then tries its lasting key.
func (a *Agent) attestByToken(ctx context.Context, members memberOrder, join *joinToken, secret string,
	timeout time.Duration) error {
	a.keyFile.BeginJoin(ctx, secret)
	refused := a.attestBy(ctx, members, join, timeout)
	if refused == nil {
		return nil
	}
	if errors.Is(refused, identity.ErrPrecondition) {
		if unheard := a.lastingCredential(secret); unheard != nil {
			err := a.attestBy(ctx, members, unheard, timeout)
			if err == nil {
				return nil
			}
			if ctx.Err() != nil || fault.Transient(err) {
				refused = err
			}
		}
	}
	a.keyFile.AbortJoin()
	return refused
}

// tokenPollInterval is how often a connected agent looks for a join token that replaces it.
const tokenPollInterval = 5 * time.Second

// useReplacementToken attests if the agent's join token was made to replace this very agent, and reports whether the
// agent has a new SVID. Any other token waits for an eviction, because using it would leave two agents on record.
func (a *Agent) useReplacementToken(ctx context.Context) bool {
	token, err := a.cfg.Credential.(*joinToken).read()
	mine := err == nil && token.Replaces == a.own.Load().ID.String()
	if !mine || a.keyFile.Spent(token.Secret) || token.Secret == a.rejectedToken {
		return false
	}

	if err = a.attest(ctx, link.ConnectTimeout(0)); err != nil && ctx.Err() == nil {
		a.log.Warn("cannot join with the token that replaces this agent, so the agent keeps its identity", "error", err)
		if !fault.Transient(err) {
			a.rejectedToken = token.Secret
		}
	}
	return err == nil
}

// canReattest reports whether the agent could be readmitted without an SVID and without an operator.
func (a *Agent) canReattest() bool { return a.cfg.Credential.reusable() || a.keyFile.ID() != "" }

// tokenHasNewAddress reports whether the agent's join token names a member that the link does not try yet.
func (a *Agent) tokenHasNewAddress() bool {
	join, ok := a.cfg.Credential.(*joinToken)
	if !ok {
		return false
	}

	token, err := join.read()
	known := a.link.Addresses()
	return err == nil && slices.ContainsFunc(token.Addresses, func(s string) bool { return !slices.Contains(known, s) })
}

// maxRefused multiplies the backoff of an agent that needs a new join token.
const maxRefused = 6

// pause waits before the next round. An agent whose join token was refused waits longer, but a new token ends the wait.
func (a *Agent) pause(ctx context.Context, err error, rounds int) {
	if a.cfg.Pod == nil && fault.Transient(err) && a.cache.Stats().Workloads > 0 {
		a.sleep(ctx, a.link.UntilNextRoundServing(rounds))
		return
	}
	join, ok := a.cfg.Credential.(*joinToken)
	if !ok || fault.Transient(err) {
		a.sleep(ctx, a.link.UntilNextRound(rounds))
		return
	}
	was, _ := join.read()
	for end := time.Now().Add(maxRefused * a.link.Backoff(rounds)); ctx.Err() == nil && time.Now().Before(end); {
		retry.Sleep(ctx, min(time.Second, time.Until(end)))
		if now, err := join.read(); err == nil && now.Secret != was.Secret {
			return
		}
	}
}
