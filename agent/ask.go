package agent

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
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
	err = a.link.CallSticky(ctx, link.StickyCall{
		Since: since, Once: once, Extra: extra, InTime: mayBeInTime(wl.Evidence.Token, a.clock.Now()),
		MinRevision: func() uint64 { return a.cache.KnownRevisionOf(w) },
		Do: func(ctx context.Context, conn grpc.ClientConnInterface) (uint64, error) {
			return ask(ctx, conn, evidenceToWire(wl.Evidence))
		},
	})
	a.noteCallError(api.FromStatus(err))
	return awaitsToken(&wl.Evidence, err)
}

// AskWithProofs calls a member with proofs that the agent has the keys of those of svids that have not expired. since
// and ask are as for Ask. It fails for a sidecar, because members take proofs only from an agent that they know.
func (a *Agent) AskWithProofs(ctx context.Context, svids []identity.X509SVID, since uint64,
	ask func(context.Context, grpc.ClientConnInterface, []*nodev1.Proof) (uint64, error)) error {
	own := a.own.Load()
	if own == nil {
		return fmt.Errorf("%w: the agent has no SVID of its own", identity.ErrUnavailable)
	}
	if err := a.link.Outage(); err != nil {
		return err
	}

	var proofs []*nodev1.Proof
	for i := range svids {
		if !a.clock.Now().Before(svids[i].NotAfter) {
			continue
		}
		proof, err := api.NewProof(&svids[i], own.ID.String())
		if err != nil {
			return err
		}
		// A member that does not have the entry yet would take it for deleted.
		proofs, since = append(proofs, proof), max(since, svids[i].EntryRevision)
	}
	if len(proofs) == 0 {
		return fmt.Errorf("%w: the workload's SVIDs have expired", identity.ErrUnavailable)
	}

	return a.link.CallSticky(ctx, link.StickyCall{
		Since: since, Once: true, MinRevision: func() uint64 { return 0 },
		Do: func(ctx context.Context, conn grpc.ClientConnInterface) (uint64, error) {
			return ask(ctx, conn, proofs)
		},
	})
}
