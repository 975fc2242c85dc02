package secrets

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/errcode"
	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
)

// A member cannot answer a pod's read while it cannot verify the pod, as in an outage of the API server. The pod then
// keeps what it has, but it must not keep what was taken from it. So when a read fails or is slow, the agent also asks
// whether the IDs of the pod's SVIDs are refused. That needs no API server, and the answer can only withdraw.

const (
	// checkAfter is how long an answer may take before the check begins. It leaves the check time to finish before a
	// caller settles for the held value.
	checkAfter = heldWait / 2
	// checkLimit bounds a check that somebody waits for.
	checkLimit = 2 * time.Second
	// maxChecks bounds the checks under way. They do not count as calls of an account, which hanging reads may fill.
	maxChecks = 4
)

var errRefusedSince = fmt.Errorf("%w: access to the secret changed while it was being read. Try again",
	identity.ErrUnavailable)

// awaitAnswer schedules a check for the case that no read is answered in time, which counts from began. The caller
// holds mu.
func (s *Store) awaitAnswer(c caller, e *entry, began time.Time) {
	if !c.isPod || e.doubt != nil {
		return
	}

	var timer *time.Timer
	timer = time.AfterFunc(checkAfter-time.Since(began), func() {
		s.checks <- struct{}{}
		defer func() { <-s.checks }()

		s.mu.Lock()
		due := e.doubt == timer && e.endDoubt()
		s.mu.Unlock()
		if due {
			ctx, cancel := context.WithTimeout(context.Background(), heldReadLimit)
			defer cancel()
			s.checkHeld(ctx, c, e, false)
		}
	})
	e.doubt = timer
}

// endDoubt cancels the scheduled check, and reports whether there was one. The caller holds mu.
func (e *entry) endDoubt() bool {
	if e.doubt == nil {
		return false
	}
	e.doubt.Stop()
	e.doubt = nil
	return true
}

// anyFollower returns the identities of one of the followers, which are one workload. The caller holds mu.
func (e *entry) anyFollower() (caller, bool) {
	for f := range e.followers {
		return f.caller, true
	}
	return caller{}, false
}

// checkUnanswered does the scheduled check at once, so that the caller of a failed read gets no withdrawn value. If
// the caller cannot wait, the check stays scheduled.
func (s *Store) checkUnanswered(ctx context.Context, c caller, e *entry) {
	if !c.isPod || ctx.Err() != nil {
		return
	}
	select {
	case s.checks <- struct{}{}:
		defer func() { <-s.checks }()
	case <-ctx.Done():
		return
	}

	s.mu.Lock()
	due := e.endDoubt()
	s.mu.Unlock()
	if due {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), checkLimit)
		defer cancel()
		s.checkHeld(ctx, c, e, false)
	}
}

// checkWithoutSVIDs is the last check for a follower whose SVIDs were withdrawn although no member has refused its pod.
// That happens when its entry is deleted while no member can verify the pod. It returns the names that are denied.
func (s *Store) checkWithoutSVIDs(ctx context.Context, f *follower) (denied []State) {
	s.mu.Lock()
	c := f.caller
	s.mu.Unlock()
	if !c.isPod || errors.Is(context.Cause(f.ctx), errcode.ErrAgentStopping) {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, heldReadLimit)
	defer cancel()
	for i := range f.names {
		e := f.names[i].entry
		s.checkHeld(ctx, c, e, true)

		s.mu.Lock()
		if errors.Is(e.withdrawn, identity.ErrDenied) {
			denied = append(denied, State{Name: e.name, Err: e.withdrawn})
		}
		s.mu.Unlock()
	}
	return denied
}

// checkHeld withdraws the entry's secret if a member refuses it to the pod's SVIDs. A failure changes nothing, and the
// next read that fails causes another check.
func (s *Store) checkHeld(ctx context.Context, c caller, e *entry, svidsWithdrawn bool) {
	s.mu.Lock()
	if current, ok := e.anyFollower(); ok && !svidsWithdrawn { // they may have been renewed since c asked
		c = current
	}
	ids, copies := e.copies()
	had, since := e.secret, e.revision
	// After the agent's restart, the followers may have a value of which the entry knows nothing.
	followed := len(e.followers) > 0 || svidsWithdrawn
	mayHold := had != nil || (followed && !errors.Is(e.withdrawn, identity.ErrDenied))
	s.mu.Unlock()
	if !mayHold {
		return
	}

	var resp *secretv1.CheckHeldResponse
	err := s.source.AskWithProofs(ctx, c.svids, since,
		func(ctx context.Context, conn grpc.ClientConnInterface, proofs []*nodev1.Proof) (_ uint64, err error) {
			resp, err = secretv1.NewBrokerClient(conn).CheckHeld(ctx, &secretv1.CheckHeldRequest{
				Name: e.name, Proofs: proofs, Copies: copies, SvidsWithdrawn: svidsWithdrawn,
			})
			return max(resp.GetRevision(), 1), err
		})
	if err != nil {
		s.log.Debug("cannot ask a member whether a pod may keep a secret", "name", e.name, "error", api.FromStatus(err))
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	// A read that was answered meanwhile knows all of the pod's IDs, so only a later decision outweighs it.
	answered := e.revision != since || e.secret != had
	if s.entries[e.entryKey] != e || (answered && resp.Revision <= e.revision) {
		return
	}

	e.takeStates(ids, copies, resp.Copies)
	e.wake()
	if resp.Refused != nil {
		e.revision = resp.Revision
		s.set(e, nil, api.ErrorFromWire(resp.Refused))
		s.settle(e)
	}
}
