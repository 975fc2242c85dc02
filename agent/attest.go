package agent

import (
	"context"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

// attest proves the node by what the agent has to show. Evidence that is good again and again is shown again. Of an agent
// that joined by a token, that is its lasting key; a token that may be unspent goes before it: an operator has made that for
// an agent that is to be another.
func (a *Agent) attest(ctx context.Context, patience time.Duration) error {
	join, ok := a.cfg.Credential.(*joinToken)
	if !ok {
		return a.attestBy(ctx, a.cfg.Credential, patience)
	}
	token, err := join.read()
	if err == nil {
		a.token.Store(&token)
		join = JoinToken(token.Secret).(*joinToken) // this very one, whatever the file has next
	}
	lasting := a.kept.credential("")
	var refused error
	if lasting == nil || err == nil && !a.kept.spent(token.Secret) {
		refused = a.attestAnew(ctx, join, token.Secret, patience)
		if refused == nil {
			a.kept.spend(token.Secret)
			return nil
		}
		if lasting == nil || ctx.Err() != nil || transient(refused) {
			return refused
		}
	}
	err = a.attestBy(ctx, lasting, patience)
	switch {
	case err == nil:
		a.kept.spend(token.Secret)
		return nil
	case refused == nil || ctx.Err() != nil || transient(err):
		return err
	}
	return fmt.Errorf("%w; and %w", refused, err)
}

// attestAnew shows a join token. One that was used may have been so by this very agent, which never heard the answer: its key tells.
func (a *Agent) attestAnew(ctx context.Context, join *joinToken, secret string, patience time.Duration) error {
	a.kept.joins(ctx, secret)
	refused := a.attestBy(ctx, join, patience)
	if refused == nil {
		return nil
	}
	if errors.Is(refused, identity.ErrPrecondition) {
		if unheard := a.kept.credential(secret); unheard != nil {
			err := a.attestBy(ctx, unheard, patience)
			if err == nil {
				return nil
			}
			if ctx.Err() != nil || transient(err) {
				refused = err
			}
		}
	}
	a.kept.stays()
	return refused
}

// returns reports whether the agent could be let in without an operator if it had no SVID.
func (a *Agent) returns() bool { return a.cfg.Credential.reusable() || a.kept.id() != "" }

// maxRefused is how much longer than others an agent waits before its next try that needs a new join token.
const maxRefused = 6

// pause waits before the next round. Who was refused and has nothing new to show does not press; a new join token ends the pause.
func (a *Agent) pause(ctx context.Context, err error, rounds int) {
	join, ok := a.cfg.Credential.(*joinToken)
	if !ok || transient(err) {
		sleep(ctx, a.untilNextRound(rounds))
		return
	}
	was, _ := join.read()
	for end := time.Now().Add(maxRefused * a.backoff(rounds)); ctx.Err() == nil && time.Now().Before(end); {
		sleep(ctx, min(time.Second, time.Until(end)))
		if now, err := join.read(); err == nil && now.Secret != was.Secret {
			return
		}
	}
}
