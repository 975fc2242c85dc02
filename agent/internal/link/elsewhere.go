package link

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/failover"
	"countersign.io/countersign/internal/task/retry"
)

// This file repeats a request at other members when the connected one has answered, but may be alone in its failure.
// The session serves meanwhile, and stays unless another member does better.

// Cause is what may be wrong with the connected member.
type Cause int

const (
	// WrongClock is for a misdated answer, or a token that was refused for its time although this node finds it valid.
	WrongClock Cause = iota
	// KubeUnreachable is for errcode.ErrKubeUnreachable.
	KubeUnreachable
)

const (
	// clocksAgreeFor is how long the agent stops asking other members after they agreed with the first.
	clocksAgreeFor = time.Minute
	// kubeDownFor is the same after no member has reached the API server. See pauseAfter.
	kubeDownFor = 15 * time.Second
	// BetterDatesTimeout is how long a workload whose SVID is already in hand waits for one member to date it better.
	BetterDatesTimeout = time.Second
)

// errMemberClock ends the session with a member whose clock disagrees with the others.
var errMemberClock = fmt.Errorf(
	"%w: this member's clock seems to be wrong, so the agent is switching to another member. Check the clocks of the "+
		"members",
	identity.ErrUnavailable)

// ErrSameDates is for a member whose answer is as misdated as the first member's. This node's clock is then probably
// the wrong one, so no further member is asked.
var ErrSameDates = errors.New("two members disagree with this node's clock")

var errNoBetter = errors.New("the member's answer is no better")

// askFunc repeats a request, and reports whether the member does better than the first. It must not use an answer
// while Session.Lags is true, unless it knows that the answer rests on the same entries.
type askFunc = func(context.Context, *Session) (accepted bool, err error)

// RetryTokenElsewhere asks other members in turn, and leaves the first member if one does better. Each gets the
// timeout. An error of ask other than ErrSameDates means that the member did not answer. After a fruitless round, it
// does nothing about that cause for a while.
func (l *Link) RetryTokenElsewhere(ctx context.Context, first *Session, cause Cause, timeout time.Duration,
	ask askFunc) {
	// All pods of a node fail together, and one round answers for all of them.
	if cause == KubeUnreachable {
		if l.kubeRound.Acquire(ctx, 1) != nil {
			return
		}
		if first.ended() {
			l.kubeRound.Release(1)
			l.askSuccessor(ctx, first, timeout, ask)
			return
		}
		defer l.kubeRound.Release(1)
	}

	l.mu.Lock()
	paused, witness := time.Now().Before(l.pausedUntil[cause]), l.clockWitness
	l.mu.Unlock()
	if paused {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, (CallTries-1)*CallTimeout) // workloads wait meanwhile, also for slow DNS
	defer cancel()
	movesOn := func(err error) bool { return !errors.Is(err, ErrSameDates) && !errors.Is(err, identity.ErrExhausted) }
	err := failover.InTurn(ctx, &l.dialer, l.others(first, cause, witness), movesOn, func(addr string) error {
		err := l.askAt(ctx, first, addr, cause, timeout, ask)
		if errors.Is(err, ErrSameDates) {
			witness = addr
		} else if err != nil && !errors.Is(err, errNoBetter) {
			l.cfg.Log.Warn("could not repeat a request at another member", "member", addr, "error", err)
		}
		if err != nil && cause == KubeUnreachable { // the next round begins with those that this one has left out
			l.Demote(addr)
		}
		return err
	})
	if err == nil || errors.Is(ctx.Err(), context.Canceled) { // in the latter case, the others had no chance
		return
	}

	pause := l.pauseAfter(cause)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.pausedUntil[cause], l.clockWitness = time.Now().Add(pause), witness
}

// others returns the addresses for one round.
func (l *Link) others(first *Session, cause Cause, witness string) []string {
	others := slices.DeleteFunc(l.Addresses(), func(addr string) bool { return addr == first.Addr })
	if i := slices.Index(others, witness); i > 0 && cause == WrongClock {
		others[0], others[i] = others[i], others[0] // so that a hung member does not delay a request every minute
	}
	others = others[:min(len(others), CallTries-1)]

	// An address that the cluster has not named may be a load balancer's, and the only way to the other members.
	if cause == KubeUnreachable && !slices.Contains(l.Members(), first.Addr) {
		others = slices.Insert(others, 0, first.Addr)
	}
	return others
}

// pauseAfter returns the pause after a fruitless round. An API server is usually down for all members, so a large fleet
// pauses longer. But the pause must leave time for more rounds before a workload loses its SVID.
func (l *Link) pauseAfter(cause Cause) time.Duration {
	if cause == WrongClock {
		return clocksAgreeFor
	}

	const rounds = 4
	left := l.cfg.UntilFirstLoss(l.cfg.Clock.Now(), rounds*max(kubeDownFor, l.longestStorm()))
	return max(time.Second, retry.Jitter(left/rounds))
}

// askAt asks one member beside the connected one, and returns nil if the agent leaves the first.
func (l *Link) askAt(ctx context.Context, first *Session, addr string, cause Cause, timeout time.Duration,
	ask askFunc) error {
	other, err := l.dialBeside(addr, AttemptTimeout)
	if err != nil {
		return err
	}
	if err := askIfCurrent(ctx, first, other, cause, timeout, ask); err != nil {
		other.Conn.Close()
		return err
	}

	// The owner may be the caller, when it renews its own SVID, and then cannot take a replacement.
	if cause == WrongClock {
		other.Conn.Close()
		l.Fail(first, errMemberClock)
		return nil
	}

	err = first.moveTo(ctx, other, AttemptTimeout, "leaving a member that cannot reach the Kubernetes API server")
	if err == nil {
		l.awaitSuccessor(ctx, first)
	}
	return err
}

// askIfCurrent asks a member only if it hears from a leader. One that does not may have missed a deletion or a
// revocation that this agent has not seen either. A wrong clock is the exception while the first member has no leader
// itself, because the choice is then between two such members, and one of them refuses valid tokens.
func askIfCurrent(ctx context.Context, first, other *Session, cause Cause, timeout time.Duration, ask askFunc) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	current, cutOff := failover.Check(ctx, other.Conn, failover.CurrentService)
	if cause == WrongClock {
		current = !cutOff || first.isCutOff(ctx)
	}
	if !current {
		return fmt.Errorf("%w: the member did not answer, or is not in contact with a leader", identity.ErrUnavailable)
	}

	accepted, err := ask(ctx, other)
	if err == nil && !accepted {
		return errNoBetter
	}
	return err
}

// awaitSuccessor waits until s no longer serves calls, or ctx ends.
func (l *Link) awaitSuccessor(ctx context.Context, s *Session) {
	for ctx.Err() == nil {
		l.mu.Lock()
		serves, changed := l.sess == s, l.changed.Changed()
		l.mu.Unlock()
		if !serves {
			return
		}

		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

// askSuccessor repeats a request at the member to which another request has moved the agent.
func (l *Link) askSuccessor(ctx context.Context, first *Session, timeout time.Duration, ask askFunc) {
	l.awaitSuccessor(ctx, first)
	s, err := l.Acquire(ctx)
	if err != nil {
		return
	}
	defer l.Release(s)

	_ = askIfCurrent(ctx, first, s, KubeUnreachable, timeout, ask) // the caller keeps the first member's error
}
