package agent

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/batching"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// runLink keeps the agent attested and connected.
func (a *Agent) runLink(ctx context.Context) error {
	defer a.link.Keep(nil)
	rounds, slowRounds := 0, 0 // failed ones, and those of them in which an attestation took long
	dismissed := false         // a member has ended this sidecar's last session with a denial
	for ctx.Err() == nil {
		var err error
		if !a.live() {
			a.link.ExpectReconnectStorm()
			began := time.Now()
			if err = a.attest(ctx, a.link.AttestTimeout(rounds, slowRounds)); err != nil {
				if time.Since(began) >= link.AttemptTimeout {
					slowRounds++
				}
				err = a.notAttested(err)
			}
		}
		var s *link.Session
		if err == nil {
			a.link.ExpectReconnectStorm()
			s, err = a.link.Connect(ctx, link.ConnectTimeout(rounds), a.link.Slack())
			if err != nil && ctx.Err() == nil {
				err = a.notConnected(ctx, err, rounds, dismissed)
			}
		}
		if s != nil {
			up := time.Now()
			var addr string
			addr, err = a.serve(ctx, s)
			if ctx.Err() != nil || a.leaving.Load() {
				return nil
			}
			if dismissed = a.cfg.Pod != nil && errors.Is(err, identity.ErrDenied); dismissed {
				// What its SVIDs rest on has ended. If its token still counts, it gets new ones.
				_, newest := a.link.Status()
				a.cache.AllChanged(newest, a.clock.Now())
			}
			a.link.Demote(addr)
			a.link.ExpectFailover()
			a.log.Warn("lost the connection to the member: trying the next one", "member", addr, "error", err)
			proven := time.Since(up) > provenAfter
			a.replaceRefusedSVID(ctx, addr, err)
			if proven {
				rounds, slowRounds = 0, 0
				continue
			}
			if rounds++; rounds <= len(a.link.Addresses()) {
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
			a.link.Down(err)
			a.log.Error("cannot connect to any member of the CA cluster: trying again", "error", err)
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
	if fault.Transient(err) {
		return err
	}
	if errors.Is(err, identity.ErrDenied) {
		a.dropAll(err)
	} else if fault.Refused(err) && !errors.Is(err, identity.ErrWrongTime) && a.cfg.Pod == nil && a.own.Load() != nil {
		_ = a.noteRefusal(err) // its SVID has expired, and the members no longer know its credential
	}
	if !a.canReattest() && a.own.Load() == nil && a.cache.Stats().Workloads == 0 {
		return &fatalError{err}
	}
	return err
}

// notConnected decides what to do when no member accepted the agent's live SVID. The members may still accept its
// credential, after an eviction or a change of authority. In that case it returns nil.
func (a *Agent) notConnected(ctx context.Context, err error, rounds int, dismissed bool) error {
	// A TLS alert looks like a lost connection. The agent therefore tries its credential in some rounds even without a
	// refusal, so that an SVID that no member accepts cannot lock it out.
	if a.cfg.Pod != nil {
		// After a dismissal, as when its provider is deleted, even the rejection of an expired token counts.
		if a.endsSidecar(err) || (dismissed && fault.Refused(err)) {
			a.dropAll(err)
		}
		a.recontact.Store(rounds%4 == 3)
		return err
	}
	// made while a clock was ahead: no member takes it
	early := clock.InFuture(a.own.Load().TLS.Leaf.NotBefore, a.clock.Now())
	if !fault.Refused(err) && !early && !(a.canReattest() && rounds%4 == 3) {
		return err
	}
	// An attestation would fail at the same addresses, unless a new join token names others.
	if a.link.ReachedNoHost() && !a.tokenHasNewAddress() {
		return err
	}
	again := a.attest(ctx, link.ConnectTimeout(rounds))
	switch {
	case again == nil:
		return nil
	case ctx.Err() != nil || fault.Transient(again):
		return err
	case errors.Is(again, identity.ErrDenied) && !a.cfg.Credential.reusable():
		// Members deny the persistent key for the same reason as the SVID, and with the same advice.
		err = again
	default:
		err = fmt.Errorf("%w; and %w", err, again)
	}
	if errors.Is(err, identity.ErrDenied) {
		a.dropAll(err)
	}
	return err
}

// noteRefusal keeps only the text of err, because the code for a spent token would hide the denial from a caller.
func (a *Agent) noteRefusal(err error) (denial error) {
	who := "this node's agent"
	if a.cfg.Pod != nil {
		who = "this sidecar"
	}
	denial = fmt.Errorf("%w: the CA cluster denies access to %s: %v", identity.ErrDenied, who, err)
	a.refusal.Store(&denial)
	return denial
}

// DropAll enforces a ban: it stops serving every identity that this agent obtained.
func (a *Agent) dropAll(err error) {
	if n := a.cache.DropAll(errcode.Mark(a.noteRefusal(err), errcode.ErrDecided)); n > 0 {
		a.log.Error("the CA cluster denies access to this agent, so the agent has stopped serving the SVIDs of all "+
			"its workloads",
			"workloads", n, "error", err)
	}
}

// serve uses the session until it ends, and returns the member's address. When the agent has renewed its own SVID, it
// connects to any member again, unless its member has extended the connection to the end of the new SVID.
func (a *Agent) serve(ctx context.Context, s *link.Session) (string, error) {
	a.refusal.Store(nil)
	if err := a.adopt(s); err != nil {
		return s.Addr, err
	}
	// SVIDs that were due for replacement while no member was reachable
	a.cache.ReplaceDistrusted(a.bundles.Load(), a.clock.Now(), turnPatience)
	timer := time.NewTimer(a.untilRenewal())
	defer timer.Stop()
	var tokenPoll <-chan time.Time
	if _, join := a.cfg.Credential.(*joinToken); join {
		tokenPoll = time.Tick(tokenPollInterval)
	}
	covered := s.ConnectedAs // the SVID with which the connection ends
	for moves := 0; ; {
		select {
		case <-ctx.Done():
			a.link.Use(nil)
			s.StopSync()
			s.Close()
			return s.Addr, ctx.Err()
		case <-s.Done():
			a.link.Fail(s, s.Err())
			s.StopSync()
			s.Close()
			return s.Addr, s.Err()
		case next := <-s.Replacement():
			a.link.Demote(s.Addr)
			if err := a.replace(s, next); err != nil {
				return next.Addr, err
			}
			s, covered = next, next.ConnectedAs
			timer.Reset(a.untilRenewal())
			continue
		case <-tokenPoll:
			if !a.useReplacementToken(ctx) {
				continue
			}
		case <-timer.C:
		case <-a.ownSooner:
		}
		looks := false // looking for a member that does not lag; stay if there is none

		// the same certificate; only RenewAt may differ
		if o := a.own.Load(); a.cfg.Pod == nil && covered.TLS == o.TLS {
			now := a.clock.Now()
			due := !now.Before(o.RenewAt) || clock.InFuture(o.TLS.Leaf.NotBefore, now)
			if looks = !due; looks && !s.Lags() {
				timer.Reset(a.untilRenewal())
				continue
			}
			var kept bool
			var err error
			if due {
				kept, err = a.renewOwn(ctx, s)
			}
			if kept {
				covered = a.own.Load()
				timer.Reset(a.untilRenewal())
				continue
			}
			// Once a day, members ask a cloud instance for its token instead.
			if a.cfg.needsKey() && errors.Is(err, identity.ErrPrecondition) {
				err = a.attest(ctx, link.ConnectTimeout(0))
			}
			if err != nil && ctx.Err() == nil {
				a.log.Warn("could not renew the agent's own SVID: trying again", "expires", o.NotAfter, "error", err)
				if fault.Refused(err) || !a.clock.Now().Before(o.NotAfter) {
					a.link.Fail(s, err)
				}
				timer.Reset(clock.RetryIn(a.clock.Now(), o.NotAfter))
				continue
			}
		}
		next, err := a.link.Reconnect(ctx, s, link.ConnectTimeout(moves), looks)
		if err != nil {
			if a.cfg.Pod != nil && a.endsSidecar(err) {
				a.dropAll(err)
				a.link.Fail(s, err)
			}
			moves++
			timer.Reset(max(time.Second, a.link.Backoff(moves)))
			continue
		}
		moves = 0
		if looks && next.Lags() {
			next.Close()
			timer.Reset(a.untilRenewal())
			continue
		}
		if err := a.replace(s, next); err != nil {
			return next.Addr, err
		}
		s, covered = next, next.ConnectedAs
		timer.Reset(a.untilRenewal())
	}
}

// replace moves the agent from one session to the next. The calls that are under way finish on the old one.
func (a *Agent) replace(old, next *link.Session) error {
	old.StopSync()
	err := a.adopt(next)
	if err != nil {
		a.link.Use(nil)
	}
	a.link.Retire(old)
	return err
}

// reportLateRenewal makes it visible when serve does not manage to renew the agent's own SVID, while the agent is still
// ready. The renewal cannot be the task itself, because it is one step of using a session. serve logs the errors.
func (a *Agent) reportLateRenewal(ctx context.Context) {
	task.Task{Name: "renew the agent's own SVID"}.Every(ctx, time.Minute, func(context.Context) error {
		if o := a.own.Load(); o == nil || a.clock.Now().Before(o.RenewAt) {
			return nil
		}
		if err := a.Ready(); err != nil {
			return task.Reported("the reason why the agent is not ready", err)
		}
		return errors.New("the renewal is overdue")
	})
}

// untilRenewal returns how long serve waits before it checks the connection again.
func (a *Agent) untilRenewal() time.Duration {
	if a.cfg.Pod != nil {
		return podMove - batching.Spread(podMove/4)
	}
	return min(clock.CheckEvery, a.own.Load().RenewAt.Sub(a.clock.Now()))
}

// adopt makes a session the agent's: its first state is applied, and its Sync stream runs.
func (a *Agent) adopt(s *link.Session) error {
	stream, first := &syncStream{Session: s, wake: retry.NewSignal()}, s.TakeFirst()
	if err := a.handle(stream, first); err != nil {
		s.Close()
		return err
	}
	a.sawPush(first)
	stream.relay = a.relay.Connect(first.GetState().GetHolder(), stream.wake)
	a.recontact.Store(false)
	if s.ConnectedAs != nil {
		a.replaceIfRenamed(s.ConnectedAs.ID)
	}
	a.replaceEarlierGeneration(first.GetState().GetAgentTag())
	a.cache.WatchAll(stream.wake)
	s.Start(func() error { return a.receive(stream) }, func() error { return a.send(stream) })
	a.link.Use(s)
	a.connected.Notify()
	a.log.Info("connected to a member", "member", s.Addr, "lags", s.Lags())
	return nil
}

// replaceIfRenamed replaces the workloads' SVIDs if the agent has a new ID. An SVID names the agent that it came
// through, and members stop honouring it when that agent's record is removed.
func (a *Agent) replaceIfRenamed(id spiffeid.ID) {
	if !a.issuedVia.IsZero() && a.issuedVia != id {
		_, newest := a.link.Status()
		a.cache.AllChanged(newest, a.clock.Now())
	}
	a.issuedVia = id
}

// replaceEarlierGeneration replaces the SVIDs from before the agent was evicted or shut out, which no longer count.
func (a *Agent) replaceEarlierGeneration(tag uint32) {
	if tag == 0 || tag == a.issuedTag {
		return
	}
	a.issuedTag = tag
	var ended []uint64
	for handle, der := range a.cache.Leaves() {
		if leaf, err := x509.ParseCertificate(der); err == nil {
			if named, ok := origin.OfCertificate(leaf).Agent(); ok && named != tag {
				ended = append(ended, handle)
			}
		}
	}
	_, newest := a.link.Status()
	a.cache.EntriesChanged(ended, newest, a.clock.Now())
}
