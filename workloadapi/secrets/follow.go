package secrets

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// State is what a workload has of a name.
type State struct {
	Name   string
	Secret *secretv1.Secret // must not be modified; without a value if it is the login that the follower has
	// Err says why there is no secret. If it is Passing, the workload keeps what it has.
	Err error
	// Until is when the workload's last SVID ends, and the value with it. Zero: unknown.
	Until time.Time
}

// Identities calls send with a workload's identities, at once and on every change, until they or ctx end.
type Identities func(ctx context.Context, send func(*identity.Update) error) error

// follower is one call of Watch.
type follower struct {
	ctx    context.Context
	end    context.CancelCauseFunc
	wake   retry.Signal
	caller caller // guarded by Store.mu
	names  []followed

	callsHold, isJob bool // see holders.go
	mergesCA         bool // see ca.go
}

// followed is owned by the goroutine of Watch.
type followed struct {
	*entry
	after uint64 // the follower sees only what a read later than this one has left
	sent  State
	held  holding // guarded by Store.mu
}

// Request is a WatchRequest whose names have no fields.
type Request struct {
	Names     []string
	Have      map[string]string
	OwnLogins bool
	Receipts  map[string]string
	Uses      []*secretv1.Use
	CallsHold bool
	MergesCA  bool
}

// Watch calls send with the state of each name, and again with those that change. A new SVID changes all, which also
// restores a value that the consumer dropped while its clock was ahead. Watch returns when ctx ends, send fails, or
// the identities end. In the last case it first withdraws the values, unless the agent is only stopping.
func (s *Store) Watch(ctx context.Context, attest attestor.Func, identities Identities, req Request,
	send func(changed []State) error) error {
	began := time.Now()
	identify := s.identifyHolder
	if req.CallsHold { // it has nothing before it calls Hold, so a program that cannot start holds up no report
		identify = s.identify
	}
	c, err := identify(ctx, attest)
	if err != nil {
		return err
	}
	f := &follower{
		wake: retry.NewSignal(), caller: c, callsHold: req.CallsHold, isJob: req.OwnLogins, mergesCA: req.MergesCA,
	}
	f.ctx, f.end = context.WithCancelCause(ctx)
	defer s.leave(f)
	defer f.end(nil)
	if err := s.join(f, req); err != nil {
		return err
	}
	go func() {
		f.end(identities(f.ctx, func(u *identity.Update) error { s.renewed(f, u); return nil }))
	}()
	enough := afterHeldWait(began)
	for {
		select {
		case <-f.wake:
		case <-enough:
			s.settleForHeld(f)
		case <-f.ctx.Done():
		}
		changed, until := s.news(f)
		if f.ctx.Err() != nil {
			return s.finish(ctx, f, until, send)
		}
		if len(changed) > 0 {
			if err := send(changed); err != nil {
				return err
			}
		}
	}
}

// settleForHeld lets a new follower see the values that its workload already has, before a member has confirmed them.
func (s *Store) settleForHeld(f *follower) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := range f.names {
		if n := &f.names[i]; n.usableBy(f.caller) {
			n.after = 0
		}
	}
}

// finish tells a follower whose identities have ended.
func (s *Store) finish(call context.Context, f *follower, until time.Time, send func([]State) error) error {
	err := context.Cause(f.ctx)
	if call.Err() != nil {
		return err
	}
	if Passing(undecided(err)) && time.Until(until) > time.Second {
		if denied := s.checkWithoutSVIDs(call, f); len(denied) > 0 {
			_ = send(denied) // err says more
		}
		return err
	}
	var all []State
	for _, n := range f.names {
		all = append(all, State{Name: n.name, Err: fmt.Errorf("%w: the workload no longer has an identity: %v",
			identity.ErrDenied, err)})
	}
	_ = send(all) // err says more
	return err
}

func (s *Store) join(f *follower, req Request) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	select {
	case <-s.needed:
	default:
		close(s.needed)
	}
	s.heldChanged.Notify()
	for _, name := range slices.Compact(slices.Sorted(slices.Values(req.Names))) {
		e, err := s.openFor(f.caller, name, req.Have[name], req.OwnLogins)
		if err != nil {
			return err
		}
		if s.followed[name] == nil {
			s.followed[name] = map[*entry]struct{}{}
			s.edited.Notify()
		}
		s.followed[name][e], e.followers[f] = struct{}{}, struct{}{}
		f.names = append(f.names, followed{entry: e, after: e.reads.begun, held: newHolding(name, req)})
		e.reads.requestNow()
		s.settle(e)
	}
	return nil
}

func (s *Store) leave(f *follower) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.heldChanged.Notify()
	for _, n := range f.names {
		e := n.entry
		if delete(e.followers, f); len(e.followers) == 0 {
			e.touch(f.caller)
			if errors.Is(context.Cause(f.ctx), identity.ErrDenied) {
				s.set(e, nil, context.Cause(f.ctx))
			} else if e.job && e.secret != nil { // nobody gets its password again
				s.set(e, withValue(e.secret, nil), nil)
			}
			if delete(s.followed[e.name], e); len(s.followed[e.name]) == 0 {
				delete(s.followed, e.name)
				s.edited.Notify()
			}
		}
		s.settle(e)
	}
}

// renewed asks again after every new SVID. The identities may be the same and still rest on other entries. If SVIDs
// have only ended, it asks for no more than that concerns, because thousands of workloads may lose one at once.
func (s *Store) renewed(f *follower, u *identity.Update) {
	s.mu.Lock()
	defer s.mu.Unlock()
	was := f.caller
	if len(u.SVIDs) == 0 {
		return
	}
	f.caller = was.with(u)
	if f.caller.until.Equal(was.until) && slices.EqualFunc(f.caller.svids, was.svids, sameEntry) {
		return
	}
	f.wake.Notify()
	if f.ctx.Err() != nil {
		return
	}

	lost, onlyLost := slices.DeleteFunc(slices.Clone(was.ids), f.caller.has), f.caller.onlyLost(was)
	for i := range f.names {
		e := f.names[i].entry
		concerned := e.noteLoss(f.caller, lost)
		if concerned || !onlyLost {
			e.reads.requestNow()
			s.settle(e)
		}
	}
}

// news returns the states that the follower has not been sent.
func (s *Store) news(f *follower) (changed []State, until time.Time) {
	var rereads []reread
	defer func() { s.count(rereads) }()
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := range f.names {
		n := &f.names[i]
		if n.reads.ended <= n.after {
			continue
		}
		s.expire(n.entry)
		now := State{Name: n.name, Secret: n.secret, Err: n.withdrawn, Until: f.caller.until}
		if now.Secret == nil && now.Err == nil {
			if now.Err = n.failure; !Passing(now.Err) {
				now.Err = fmt.Errorf("%w: %v", identity.ErrUnavailable, n.failure)
			}
		}
		reported, had := n.held.fault, n.held.receipt.ID
		now = n.held.admit(now, n.entry)
		if n.held.receipt.ID != had || n.sent.Secret == nil { // the first answer also names the reader
			s.heldChanged.Notify()
		}
		if n.held.fault != "" && n.held.fault != reported { // the next read tells the member
			s.warn("a workload keeps the last good value of a secret", "name", n.name, "reason", n.held.fault)
			n.reads.requestNow()
			s.settle(n.entry)
		}
		isNew := n.sent.Secret == nil || now.Secret.GetId() != n.sent.Secret.Id
		if len(now.Secret.GetValue()) > 0 && isNew && f.ctx.Err() == nil {
			rereads = n.deliver(f.caller, false, rereads)
		}
		if now.Secret != n.sent.Secret || !now.Until.Equal(n.sent.Until) ||
			fmt.Sprint(now.Err) != fmt.Sprint(n.sent.Err) {
			n.sent, changed = now, append(changed, now)
		}
	}
	return changed, f.caller.until
}

// readFor reads an entry for all its followers, with the evidence of one.
func (s *Store) readFor(f *follower, c caller, e *entry) {
	err := s.read(f.ctx, c, e)
	if errors.Is(err, attestor.ErrPeerChanged) {
		f.end(err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if f.ctx.Err() != nil { // it may be stuck in a send, and must not be picked again meanwhile
		delete(e.followers, f)
	} else if err != nil {
		s.warn("a watched secret could not be read: asking again", "name", e.name, "error", err)
	}
	e.reads.running = false
	s.settle(e)
}

// Retry ends the backoff of a workload's failed reads, because it has new evidence.
func (s *Store) Retry(workload string) {
	s.each(workload, func(e *entry) { e.reads.endPause() })
}

// Forget drops the values of a workload that will not come again.
func (s *Store) Forget(workload string) {
	s.each(workload, func(e *entry) { s.set(e, nil, fmt.Errorf("%w: the workload is gone", identity.ErrDenied)) })
}

func (s *Store) each(workload string, change func(*entry)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for key, e := range s.entries {
		if key.workload == workload {
			change(e)
			s.settle(e)
		}
	}
}

// warn logs at most once in ten seconds. The caller holds mu.
func (s *Store) warn(message string, args ...any) {
	if time.Since(s.loggedAt) > 10*time.Second {
		s.loggedAt = time.Now()
		go s.log.Warn(message, args...) // a blocked log must not block the Store
	}
}
