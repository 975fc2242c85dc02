package agent

import (
	"context"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/agent/pace"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/retry"
)

// runLink keeps the agent attested and connected.
func (a *Agent) runLink(ctx context.Context) error {
	rounds := 0
	for ctx.Err() == nil {
		var err error
		if !a.live() {
			if err = a.attest(ctx, patience(rounds)); err != nil {
				err = a.notAttested(err)
			}
		}
		var s *session
		if err == nil {
			a.link.expectRush(a.returnTime())
			s, err = a.connect(ctx, patience(rounds), a.slack())
			if err != nil && ctx.Err() == nil {
				err = a.notConnected(ctx, err, rounds)
			}
		}
		if s != nil {
			up := time.Now()
			var addr string
			addr, err = a.serve(ctx, s)
			if ctx.Err() != nil {
				return nil
			}
			a.link.blame(addr)
			a.link.expectMove(a.returnTime())
			a.log.Warn("lost the member: trying the next", "member", addr, "error", err)
			if time.Since(up) > provenAfter {
				rounds = 0
				continue
			}
			if rounds++; rounds <= len(a.addresses()) {
				continue
			}
		} else if err == nil {
			continue // attested again
		} else if fatal := (*fatalError)(nil); errors.As(err, &fatal) {
			return fatal.err
		} else {
			rounds++
		}
		if err != nil && ctx.Err() == nil {
			a.link.down(err)
			a.log.Error("no member of the cluster can be used: trying again", "error", err)
			a.pause(ctx, err, rounds) // callers keep getting the reason, through the next round too
		}
	}
	return nil
}

// fatalError ends Run.
type fatalError struct{ err error }

func (e *fatalError) Error() string { return e.err.Error() }

// notAttested decides what a failed attestation means while the agent has no live SVID of its own.
func (a *Agent) notAttested(err error) error {
	if transient(err) {
		return err
	}
	if errors.Is(err, identity.ErrDenied) {
		a.dropAll(err)
	}
	if !a.canReattest() && a.own.Load() == nil && a.cache.empty() {
		return &fatalError{err}
	}
	return err
}

// notConnected decides what to do when no member accepted the agent's live SVID. The members may still accept its
// credential, after an eviction or a change of authority. In that case it returns nil.
func (a *Agent) notConnected(ctx context.Context, err error, rounds int) error {
	// A TLS alert looks like a lost connection. The agent therefore tries its credential in some rounds even without a
	// refusal, so that an SVID that no member accepts cannot lock it out.
	if a.cfg.Pod != nil {
		if errors.Is(err, identity.ErrDenied) {
			a.dropAll(err)
		}
		a.recontact.Store(rounds%4 == 3)
		return err
	}
	early := ahead(a.own.Load().tls.Leaf.NotBefore, wall()) // made while a clock was ahead: no member takes it
	if !refused(err) && !early && !(a.canReattest() && rounds%4 == 3) {
		return err
	}
	again := a.attest(ctx, patience(rounds))
	switch {
	case again == nil:
		return nil
	case ctx.Err() != nil || transient(again):
		return err
	}
	if err = fmt.Errorf("%w; and %w", err, again); errors.Is(err, identity.ErrDenied) {
		a.dropAll(err)
	}
	return err
}

// dropAll enforces a ban: it stops serving every identity that this agent obtained.
func (a *Agent) dropAll(err error) {
	if n := a.cache.dropAll(denied(fmt.Errorf("the cluster refuses this node's agent: %w", err))); n > 0 {
		a.log.Error("the cluster refuses this agent: dropped every identity", "workloads", n, "error", err)
	}
}

// serve uses the session until it ends, and returns the member's address. After each renewal of its own SVID the agent
// reconnects to any member, so that no connection outlives its SVID and agents rebalance.
func (a *Agent) serve(ctx context.Context, s *session) (string, error) {
	if err := a.adopt(s); err != nil {
		return s.addr, err
	}
	// SVIDs that were due for replacement while no member was reachable
	a.cache.replaceDistrusted(a.trust.Load(), wall())
	timer := time.NewTimer(a.untilRenewal())
	defer timer.Stop()
	for moves := 0; ; {
		select {
		case <-ctx.Done():
			a.link.set(nil, nil)
			s.stopSync()
			s.close()
			return s.addr, ctx.Err()
		case <-s.done:
			a.link.fail(s, s.err())
			s.stopSync()
			s.close()
			return s.addr, s.err()
		case <-timer.C:
		case <-a.ownSooner:
		}
		looks := false // looking for a member that does not lag; stay if there is none

		// the same certificate; only renewAt may differ
		if o := a.own.Load(); a.cfg.Pod == nil && s.connectedAs.tls == o.tls {
			now := wall()
			due := !now.Before(o.renewAt) || ahead(o.tls.Leaf.NotBefore, now)
			if looks = !due; looks && !s.lags.Load() {
				timer.Reset(a.untilRenewal())
				continue
			}
			var err error
			if due {
				err = a.renewOwn(ctx, s)
			}
			if err != nil && ctx.Err() == nil {
				a.log.Warn("could not renew the agent's own SVID: trying again", "expires", o.notAfter, "error", err)
				if refused(err) || !wall().Before(o.notAfter) {
					a.link.fail(s, err)
				}
				timer.Reset(retryIn(wall(), o.notAfter))
				continue
			}
		}
		next, err := a.connectBeside(ctx, s, patience(moves), looks)
		if err != nil {
			moves++
			timer.Reset(max(time.Second, a.backoff(moves)))
			continue
		}
		moves = 0
		if looks && next.lags.Load() {
			next.close()
			timer.Reset(a.untilRenewal())
			continue
		}
		old := s
		s.stopSync()
		err = a.adopt(next)
		if err != nil {
			a.link.set(nil, nil)
		}
		a.link.retire(old)
		if err != nil {
			return next.addr, err
		}
		s = next
		timer.Reset(a.untilRenewal())
	}
}

// connectBeside opens the session that is to replace s. While s serves, that can wait, unless hurry is set. It gives up
// when s ends, because a failover must not wait.
func (a *Agent) connectBeside(ctx context.Context, s *session, patience time.Duration, hurry bool) (*session, error) {
	if hurry {
		return a.connect(ctx, patience, a.slack())
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.stream.Context(), cancel)()
	return a.connect(ctx, patience, a.leisure())
}

// untilRenewal returns how long serve waits before it checks the connection again.
func (a *Agent) untilRenewal() time.Duration {
	if a.cfg.Pod != nil {
		return podMove - pace.Spread(podMove/4)
	}
	return min(checkClockEvery, a.own.Load().renewAt.Sub(wall()))
}

// adopt makes a session the agent's: its first state is applied, and its Sync stream runs.
func (a *Agent) adopt(s *session) error {
	if err := a.handle(s, s.first); err != nil {
		s.close()
		return err
	}
	s.relay = a.relay.Connect(s.first.GetState().GetHolder(), s.wake)
	s.first = nil
	a.recontact.Store(false)
	a.cache.watchAll(s.wake)
	s.start(a)
	a.link.set(s, nil)
	a.log.Info("connected to a member", "member", s.addr, "lags", s.lags.Load())
	return nil
}

// patience returns a member's time to answer after that many failed rounds. It grows because an overloaded node or
// cluster can need many seconds, and with a fixed timeout no attempt would ever finish.
func patience(rounds int) time.Duration {
	return min(maxPatience, attemptTimeout<<min(rounds, 10))
}

// backoff returns the jittered, exponential wait after that many rounds. Its limit is higher in a large cluster: if all
// agents connect within a few seconds, the members answer none in time, and the retries add to the load.
func (a *Agent) backoff(rounds int) time.Duration {
	limit := min(max(maxBackoff, a.returnTime()), 100*time.Millisecond<<min(rounds, 10))
	return retry.Jitter(limit)
}

// retryIn returns the delay before the next attempt to renew an SVID that expires at notAfter.
func retryIn(now, notAfter time.Time) time.Duration {
	d := min(max(notAfter.Sub(now)/10, 250*time.Millisecond), time.Minute)
	return retry.Jitter(d)
}
