package secrets

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/rpc"
)

// A read needs a pod's token to be verified, which may need its API server. Taking a secret away must not wait for
// that. So an agent can also show that it has the keys of the pod's SVIDs, and ask whether their IDs are refused.
//
// An SVID can outlast its pod, so the answer has no value and extends nothing. The proofs keep an agent from probing
// the policies of IDs that it does not serve.

// proofCost is what one proof counts against its agent's limit, in reads. It has three signatures.
const proofCost = 3

// CheckHeld answers a decision against the secret in the response. Any other failure is the call's status.
func (s *Service) CheckHeld(ctx context.Context, req *secretv1.CheckHeldRequest) (*secretv1.CheckHeldResponse, error) {
	const method = secretv1.Broker_CheckHeld_FullMethodName
	resp := &secretv1.CheckHeldResponse{Revision: s.cfg.State.Revision()}
	p, err := s.proveHeld(ctx, req)
	if err != nil {
		return nil, err
	}

	resp.Copies, err = s.judgeHeld(ctx, p, req)
	if errors.Is(err, identity.ErrDenied) || errors.Is(err, identity.ErrNotFound) {
		resp.Refused = api.ErrorToWire(s.cfg.RPC.Report(rpc.CallOf(ctx).Caller, method, err))
	} else if err != nil {
		return nil, s.report(ctx, method, err)
	}
	return resp, nil
}

// proveHeld fails unless every proof is valid. The remaining IDs could be refused a secret that the pod may read.
func (s *Service) proveHeld(ctx context.Context, req *secretv1.CheckHeldRequest) (p Principal, err error) {
	if err := s.cfg.Ready(); err != nil {
		return p, err
	}
	if n := len(req.Proofs); n == 0 || n > rpc.MaxIdentities {
		return p, fmt.Errorf("%w: the agent sent %d proofs of SVID possession, expected 1 to %d. This is probably a "+
			"bug in the agent", identity.ErrInvalid, n, rpc.MaxIdentities)
	}
	who := rpc.CallOf(ctx)
	if err := s.cfg.RPC.PaceSecrets(ctx, who, proofCost*len(req.Proofs)); err != nil {
		return p, err
	}

	p.Agent = who.Agent.ID
	for _, proof := range req.Proofs {
		id, entryGone, err := s.cfg.ProveHeld(p.Agent, proof)
		if err != nil {
			return Principal{}, err
		}
		// While the agent serves an SVID, another entry may give the same ID.
		if !entryGone || !req.SvidsWithdrawn {
			p.IDs = append(p.IDs, id)
		}
	}
	return p, nil
}

// judgeHeld returns the states of the copies, and why the secret must go. It records its refusals.
func (s *Service) judgeHeld(ctx context.Context, p Principal,
	req *secretv1.CheckHeldRequest) (states []secretv1.CopyState, err error) {
	if len(p.IDs) == 0 {
		err = fmt.Errorf("%w: the entries of the workload's SVIDs were deleted or changed, or have expired",
			identity.ErrDenied)
	} else {
		_, err = s.Authorize(p, req.Name, secret.Read)
	}
	if err != nil {
		s.recordRefusal(ctx, &p, audit.ReadSecret, req.Name, err)
		return nil, err
	}

	states, err = s.judgeCopies(ctx, p, req.Name, req.Copies...)
	stays := func(state secretv1.CopyState) bool { return state != secretv1.CopyState_COPY_STATE_ENDED }
	if len(states) > 0 && !slices.ContainsFunc(states, stays) {
		err = fmt.Errorf("%w: the workload's version of secret %s was destroyed or has expired",
			identity.ErrNotFound, req.Name)
		s.recordRefusal(ctx, &p, audit.ReadSecret, req.Name, err)
	}
	return states, err
}
