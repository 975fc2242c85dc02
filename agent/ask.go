package agent

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// Identify is Current, and also returns the key that all callers of this workload share. The key outlasts a
// pod's token, so that the pod keeps its database login. Each token must still earn an identity.
func (a *Agent) Identify(ctx context.Context, attest attestor.Func) (key string, u *identity.Update, err error) {
	u, err = a.Current(ctx, func(ctx context.Context) (*attestor.Workload, error) {
		wl, err := attest(ctx)
		if err == nil && wl != nil {
			key = wl.Key
		}
		return wl, err
	})
	return key, u, err
}

// Ask calls a member with the evidence of a workload that has a live identity. ask returns the call's status as it is,
// and the revision at which the member decided, or 0 if the answer names none. An answer from before the revision since
// counts as a failure. After a failure that may pass, ask is called for other members. If once is set, that happens
// only where the member did not know the call. A member gets slow more time for this call than for others.
//
// The agent stays with its member unless that one hangs. Otherwise any workload could move the agent from member to
// member, by asking for a login of a database that is down.
func (a *Agent) Ask(ctx context.Context, attest attestor.Func, since uint64, once bool, slow time.Duration,
	ask func(context.Context, grpc.ClientConnInterface, *workloadv1.Evidence) (uint64, error)) error {
	wl, err := identify(ctx, attest)
	if err != nil {
		return err
	}
	defer wl.Wipe()
	w, err := a.find(ctx, wl, nil)
	if err == nil {
		err = tokenNeeded(wl.Key, wl.Evidence.Token)
	}
	if err != nil {
		return err
	}
	s, err := a.link.acquire(ctx)
	if err != nil {
		return err
	}
	defer a.link.release(s)
	_, newest := a.link.status() // lower than since only after a restore
	since = max(min(since, newest), a.cache.knownRevisionOf(w))
	at := func(ctx context.Context, conn grpc.ClientConnInterface) error {
		revision, err := ask(ctx, conn, evidenceToWire(wl.Evidence))
		if err != nil || revision == 0 {
			return err
		}
		if conn == s.conn {
			a.caughtUp(s, revision, 0)
		} else {
			a.link.recordRevision(revision, 0)
		}
		if revision < since {
			return errLags
		}
		return nil
	}
	err = s.try(ctx, a.slack(), slow, func(ctx context.Context, s *session) error { return at(ctx, s.conn) })
	if errors.Is(err, errHung) {
		a.link.fail(s, err)
	}
	verify, show := a.contacts(s.connectedAs)
	tries := 1
	for _, addr := range a.addresses() {
		code := api.Code(err)
		if err == nil || !transient(err) || code == codes.ResourceExhausted || once && code != codes.Unimplemented ||
			tries == callTries || ctx.Err() != nil {
			break
		}
		if addr == s.addr {
			continue
		}
		tries++
		conn, dialErr := a.dial(addr, clientTLS(verify, show, nil), attemptTimeout+a.slack(), nil)
		if dialErr != nil {
			continue
		}
		try, cancel := context.WithTimeout(ctx, callTimeout+slow)
		// The first failure says more than that of a member which is away.
		if other := at(try, conn); other == nil || !transient(other) || code == codes.Unimplemented && once {
			err = other
		}
		cancel()
		conn.Close()
	}
	if err != nil && transient(err) && api.Code(err) != codes.Unimplemented &&
		api.Code(err) != codes.ResourceExhausted {
		return unavailable(fmt.Errorf("member %s: %w", s.addr, api.FromStatus(err)))
	}
	return err
}
