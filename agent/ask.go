package agent

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/agent/internal/link"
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
	// A caller may ride out an outage with what it has, so a refusal of the agent must not look like one.
	if why := a.refusal.Load(); why != nil && errors.Is(err, identity.ErrUnavailable) {
		err = *why
	}
	return key, u, err
}

// Ask calls a member with the evidence of a workload that has a live identity. ask returns the call's status as it is,
// and the revision at which the member decided, or 0 if the answer names none. An answer from before the revision since
// counts as a failure. After a failure that may pass, or a refusal that the member's clock may have caused, ask is
// called for other members. If once is set, that happens only where the member did not carry out the call. extra is
// added to the usual timeout for this call.
//
// The agent stays with its member unless that one hangs or has a wrong clock. Otherwise any workload could move the
// agent from member to member, by asking for a login of a database that is down.
func (a *Agent) Ask(ctx context.Context, attest attestor.Func, since uint64, once bool, extra time.Duration,
	ask func(context.Context, grpc.ClientConnInterface, *workloadv1.Evidence) (uint64, error)) error {
	wl, err := identify(ctx, attest)
	if err != nil {
		return err
	}
	defer wl.Wipe()
	w, err := a.find(ctx, wl, nil)
	if err == nil {
		err = tokenNeeded(wl.Key, &wl.Evidence)
	}
	if err != nil {
		return err
	}
	return awaitsToken(&wl.Evidence, a.link.CallSticky(ctx, link.StickyCall{
		Since: since, Once: once, Extra: extra, InTime: mayBeInTime(wl.Evidence.Token, a.clock.Now()),
		MinRevision: func() uint64 { return a.cache.KnownRevisionOf(w) },
		Do: func(ctx context.Context, conn grpc.ClientConnInterface) (uint64, error) {
			return ask(ctx, conn, evidenceToWire(wl.Evidence))
		},
	}))
}
