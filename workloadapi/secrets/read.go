package secrets

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

const (
	readLimit = 30 * time.Second
	// heldWait is how long a caller waits for a member before it settles for the value that is held.
	heldWait = time.Second
	// heldReadLimit replaces readLimit for a Get that has such a value to fall back on.
	heldReadLimit = 5 * time.Second
)

var (
	errAnswer = fmt.Errorf("%w: cannot read the secret, because the member's response does not match the agent's "+
		"request. This is probably a bug in Countersign", identity.ErrUnavailable)
	errOvertaken = fmt.Errorf("%w: the workload lost a SPIFFE ID during the request for the secret. Try again",
		identity.ErrUnavailable)
)

type question func(context.Context, grpc.ClientConnInterface, *workloadv1.Evidence) (revision uint64, err error)

// ask calls a member when it is the caller's turn. One identity gets only a part of the node's calls, so that its slow
// ones do not hold up the others.
func (s *Store) ask(ctx context.Context, c caller, since uint64, once bool, slow time.Duration, q question) error {
	s.mu.Lock()
	own := s.openAccount(c.ids[0])
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.closeAccount(own)
	}()
	for _, a := range []*account{own, s.total} {
		select {
		case a.calls <- struct{}{}:
			defer func() { <-a.calls }()
		case <-ctx.Done():
			return fmt.Errorf("%w: waiting for earlier secret requests of %s to finish: %v",
				identity.ErrUnavailable, a.id, ctx.Err())
		}
	}
	ctx, cancel := context.WithTimeout(ctx, readLimit)
	defer cancel()
	err := s.source.Ask(ctx, c.attest, since, once, slow, q)
	if err = api.FromStatus(err); errors.Is(err, identity.ErrWrongTime) { // it may be the member's clock
		return fmt.Errorf("%w: %v", identity.ErrUnavailable, err)
	}
	return err
}

// answer is a member's decision about a read.
type answer struct {
	*secretv1.ReadSecretResponse
	refused error
	from    grpc.ClientConnInterface
	oneOff  bool // as in the request
}

func (s *Store) askRead(ctx context.Context, c caller, req *secretv1.ReadSecretRequest,
	since uint64) (a answer, err error) {
	get, have := req.Get, req.Have
	var slow time.Duration
	if isLogin(get.Name) {
		slow = secret.LoginTime
	}
	err = s.ask(ctx, c, since, false, slow,
		func(ctx context.Context, conn grpc.ClientConnInterface, ev *workloadv1.Evidence) (uint64, error) {
			attempt := proto.CloneOf(req)
			attempt.Evidence, attempt.Extend = ev, true
			resp, err := secretv1.NewBrokerClient(conn).ReadSecret(ctx, attempt)
			if err != nil {
				return 0, err
			}
			a = answer{ReadSecretResponse: resp, from: conn, oneOff: req.OneOff}
			if resp.Refused != nil {
				a.refused = api.ErrorFromWire(resp.Refused)
			}
			switch {
			case a.refused != nil && (Passing(a.refused) || errors.Is(a.refused, identity.ErrWrongTime)):
				return 0, fmt.Errorf("%w: %v", identity.ErrUnavailable, a.refused)
			case a.refused != nil:
			case resp.Unchanged && have == "", !resp.Unchanged && resp.Secret.GetName() != get.Name:
				return 0, errAnswer
			}
			return max(resp.Revision, 1), nil
		})
	return a, err
}

// read asks a member about an entry, and applies the answer. An error means that there was no answer.
func (s *Store) read(ctx context.Context, c caller, e *entry) error {
	s.mu.Lock()
	s.awaitAnswer(c, e, time.Now())
	s.mu.Unlock()

	select {
	case e.reading <- struct{}{}:
		defer func() { <-e.reading }()
	case <-ctx.Done():
		return fmt.Errorf("%w: gave up waiting for a member to return secret %s (%v). Try again",
			identity.ErrUnavailable, e.name, ctx.Err())
	}
	s.mu.Lock()
	s.expire(e)
	had, since := e.secret, e.revision
	e.reads.begin()
	ids, copies := e.copies()
	req := &secretv1.ReadSecretRequest{
		Get: &secretv1.GetRequest{Name: e.name}, Have: e.lease(), Spent: s.spent(e), Copies: copies, OneOff: e.gets > 0,
	}
	e.reportCA(req)
	s.mu.Unlock()

	a, err := s.askRead(ctx, c, req, since)
	if err != nil {
		s.checkUnanswered(ctx, c, e)
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	checkedSince := e.revision != since // only checkHeld changes it during a read
	if err == nil && checkedSince && a.Revision < e.revision {
		err = errRefusedSince
	}
	if err == nil && e.overtaken(a) {
		err = errOvertaken
	}
	troubled := false
	if err == nil {
		e.endDoubt()
		troubled = e.takeStates(ids, copies, a.Copies)
		err = s.apply(e, c, a, had)
	}
	// If the caller left, another follower asks at once. So it does after a read that began before the workload lost
	// its reader, because only a later read shows whether its present IDs get an answer.
	if err != nil && (ctx.Err() == context.Canceled || e.predatesLoss(err)) {
		e.reads.request()
		return err
	}
	e.failure = err
	if err != nil && e.secret != nil && (e.grant.lost || e.grant.lostIdentity(c)) {
		s.set(e, nil, fmt.Errorf("%w: access to secret %s was withdrawn, because the workload has lost the SPIFFE "+
			"ID with which it could read the secret", identity.ErrDenied, e.name))
	}
	e.wake()
	// The member that told of a change may be ahead of another that answered. And by this node's clock a fresh answer
	// may be due or over already. Neither must become a tight loop.
	elsewhere := s.changes != nil && a.from != s.changes
	e.reads.end(err != nil || troubled || elsewhere || e.expires.Passed() || e.refresh.Passed())
	return err
}

// apply takes an answer. had is the secret that the question named.
func (s *Store) apply(e *entry, c caller, a answer, had *secretv1.Secret) error {
	e.revision = a.Revision
	if a.refused != nil {
		s.set(e, nil, a.refused)
		return nil
	}
	next := a.Secret
	if a.Unchanged && had == nil { // only the followers have the value
		if e.claimed == "" || next.GetId() != e.claimed {
			return errAnswer
		}
	} else if a.Unchanged {
		if e.secret == nil {
			return Expired(e.name, api.TimeFromWire(had.ExpiresAt)) // during the call
		}
		if next = had; a.Secret.GetId() == had.Id { // it may have new times
			next = proto.CloneOf(a.Secret)
			next.Value = had.Value
			next.Receipt = cmp.Or(had.Receipt, next.Receipt) // a later one is no news
		}
	}
	hasNewCA := a.Unchanged && next != had && mergeCA(next, had)
	e.renewGrant(c, a.ReadSecretResponse)
	if proto.Equal(next, e.secret) {
		return nil
	}
	if err := s.makeRoom(e.account, 0, len(next.Value)-len(e.secret.GetValue())); err != nil {
		return err
	}
	s.set(e, next, nil)
	if !a.Unchanged {
		e.grant.recorded, e.grant.recordedOnce = true, a.oneOff
	}
	if hasNewCA { // the next read acknowledges it
		e.reads.request()
	}
	if a.Unchanged && isLogin(e.name) && had != nil {
		e.extendDeadlines()
	} else {
		e.setDeadlines(c.svids[0].NotBefore, !a.Unchanged)
	}
	return nil
}

// Get asks a member for a secret. If none answers, it returns the newest version that this workload was given, unless
// that has expired. The result must not be modified.
func (s *Store) Get(ctx context.Context, attest attestor.Func, name string, version uint64) (*secretv1.Secret, error) {
	began := time.Now()
	c, err := s.identify(ctx, attest)
	if err != nil {
		return nil, err
	}
	if version != 0 {
		req := &secretv1.ReadSecretRequest{Get: &secretv1.GetRequest{Name: name, Version: version}, OneOff: true}
		a, err := s.askRead(ctx, c, req, 0)
		if err = cmp.Or(err, a.refused); err != nil {
			return nil, err
		}
		if end := api.TimeFromWire(a.Secret.ExpiresAt); At(end).Passed() {
			return nil, Expired(name, end)
		}
		return a.Secret, nil
	}
	s.mu.Lock()
	e, err := s.open(c, name, 0)
	if err != nil {
		s.mu.Unlock()
		return nil, err
	}
	e.gets++
	held, usable, wait := e.secret != nil, e.usableBy(c), heldReadLimit
	if end, ok := ctx.Deadline(); ok && e.refresh.Passed() && isLogin(name) {
		wait = max(wait, time.Until(end)*3/4) // giving up early would undo the replacement each time
	}
	s.mu.Unlock()
	if held {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, wait)
		defer cancel()
	}

	if usable {
		err = s.readBriefly(ctx, c, e, began)
	} else {
		err = s.read(ctx, c, e)
	}

	var rereads []reread
	defer func() { s.count(rereads) }()
	s.mu.Lock()
	defer s.mu.Unlock()
	defer s.settle(e)
	e.gets--
	s.expire(e)
	if e.secret != nil && (err == nil || (Passing(err) && !e.grant.lostIdentity(c) && !At(c.until).Passed())) {
		rereads = e.deliver(c, true, nil)
		return e.secret, nil
	}
	return nil, cmp.Or(err, e.withdrawn, errAnswer)
}

// readBriefly is read for a Get that can settle for the held value. The read goes on without its caller, because a
// member that is always slow must still be able to replace or withdraw that value.
func (s *Store) readBriefly(ctx context.Context, c caller, e *entry, began time.Time) error {
	s.mu.Lock()
	e.gets++
	s.awaitAnswer(c, e, began)
	s.mu.Unlock()
	done := make(chan error, 1)
	go func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), heldReadLimit)
		defer cancel()
		err := s.read(ctx, c, e)
		s.mu.Lock()
		defer s.mu.Unlock()
		e.gets--
		s.settle(e)
		done <- err
	}()
	select {
	case err := <-done:
		return err
	case <-afterHeldWait(began):
		return fmt.Errorf("%w: no member has returned secret %s in time. Try again", identity.ErrUnavailable, e.name)
	}
}

// afterHeldWait fires when a caller has waited long enough. The wait for its identity counts too, but always leaves a
// healthy member the time to answer.
func afterHeldWait(began time.Time) <-chan time.Time {
	return time.After(max(heldWait-time.Since(began), heldWait/10))
}
