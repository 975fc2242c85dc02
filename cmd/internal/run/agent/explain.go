package agent

import (
	"context"
	"errors"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi"
)

// diagnosis serves countersign-agent explain. A caller gets its own selectors, and the answer that it would get from
// the Workload API. An agent holds no entries, so it cannot reveal any.
type diagnosis struct {
	workloadv1.UnsafeDiagnosisServer
	sockets *workloadapi.Server
	agent   *agent.Agent
}

func registerDiagnosis(sockets *workloadapi.Server, a *agent.Agent) {
	workloadv1.RegisterDiagnosisServer(sockets, &diagnosis{sockets: sockets, agent: a})
}

// Explain asks for the caller's identities first, because the member's answer has the proven selectors.
func (d *diagnosis) Explain(ctx context.Context, _ *workloadv1.ExplainRequest) (*workloadv1.Explanation, error) {
	attest, err := d.sockets.Attest(ctx)
	if err != nil {
		return nil, err
	}
	caller, err := attest(ctx)
	if err != nil {
		return nil, err
	}
	defer caller.Wipe()
	out := &workloadv1.Explanation{PodUid: caller.PodUID, HasToken: len(caller.Evidence.Token) > 0}
	switch u, err := d.sockets.Identities(ctx); {
	case err == nil:
		for i := range u.SVIDs {
			out.SpiffeIds = append(out.SpiffeIds, u.SVIDs[i].ID.String())
		}
	case errors.Is(err, identity.ErrDenied), errors.Is(err, identity.ErrUnauthenticated):
		d.sockets.ChargeMemberCall(ctx, true)
		out.Refusal = err.Error()
	case ctx.Err() == nil && errors.Is(err, identity.ErrUnavailable):
		out.Refusal, out.Temporary = err.Error(), true
	default: // the server decides what a caller may learn of other errors, and charges one that has hung up
		return nil, err
	}
	if out.Selectors = d.agent.AcceptedSelectors(caller); len(out.Selectors) == 0 { // a refusal is cached only briefly
		listed, _ := identity.NoEntrySelectors(out.Refusal)
		out.Selectors = api.SelectorsToWire(listed)
	}
	if out.Confirmed = len(out.Selectors) > 0; !out.Confirmed {
		out.Selectors = api.SelectorsToWire(caller.Evidence.Selectors)
	}
	return out, d.sockets.BeforeSend(ctx, 0)
}
