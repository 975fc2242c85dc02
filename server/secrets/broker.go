package secrets

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/calls/rpc"
)

// What a call counts against its agent's limit, in reads. With the default limit, an agent writes 100 times a second.
const (
	readCost  = 1
	listCost  = 10
	writeCost = 40
)

// prove takes the issuing walk up to the selectors. It also sets Until, if the evidence has a bound.
func (s *Service) prove(ctx context.Context, ev *workloadv1.Evidence, cost int) (p Principal, err error) {
	if err := s.cfg.Ready(); err != nil {
		return p, err
	}
	who := rpc.CallOf(ctx)
	if err := s.cfg.RPC.PaceSecrets(ctx, who, cost); err != nil {
		return p, err
	}
	p.Selectors, p.Until, err = s.cfg.Issuer.ProveUntil(ctx, who, ev)
	return p, err
}

// entitle takes the walk on to the identities.
func (s *Service) entitle(ctx context.Context, p Principal) (_ Principal, err error) {
	who, sel, bound := rpc.CallOf(ctx), p.Selectors, p.Until
	if who.Agent != nil {
		p.Agent = who.Agent.ID
	}
	p.Still = func() (ids []string, err error) {
		if who.Agent != nil {
			_, err = s.cfg.Access.LiveAgent(who.Caller)
		} else if p.restriction != vaultlogin.AccountToken {
			err = s.cfg.Access.CheckPod(access.PodID(sel))
		}
		if err == nil {
			ids, _, err = s.cfg.Issuer.Identities(sel, s.cfg.Now())
		}
		return ids, err
	}
	p.revision = s.cfg.State.Revision()
	p.IDs, p.Until, err = s.cfg.Issuer.Identities(sel, s.cfg.Now())
	if !bound.IsZero() && (p.Until.IsZero() || bound.Before(p.Until)) {
		p.Until = bound
	}
	return p, err
}

func (s *Service) principalOf(ctx context.Context, ev *workloadv1.Evidence, cost int) (Principal, error) {
	proven, err := s.prove(ctx, ev, cost)
	if err != nil {
		return Principal{}, err
	}
	return s.entitle(ctx, proven)
}

// report turns an error that is already on record into the call's status.
func (s *Service) report(ctx context.Context, method string, err error) error {
	if err == nil {
		return nil
	}
	return rpc.Reported(s.cfg.RPC.Report(rpc.CallOf(ctx).Caller, method, err))
}

// ReadSecret answers a decision against the read in the response, because the agent then withdraws the value. A fault
// is the call's status, and the workload keeps what it has.
func (s *Service) ReadSecret(ctx context.Context,
	req *secretv1.ReadSecretRequest) (*secretv1.ReadSecretResponse, error) {
	const method = secretv1.Broker_ReadSecret_FullMethodName
	proven, err := s.prove(ctx, req.Evidence, readCost)
	if err != nil {
		return nil, err
	}
	resp := &secretv1.ReadSecretResponse{Revision: s.cfg.State.Revision()}
	if b := s.cfg.State.Bundle(); b != nil {
		resp.BundleSequence = b.Sequence
	}
	p, err := s.entitle(ctx, proven)
	if err != nil {
		s.recordRefusal(ctx, &p, audit.ReadSecret, req.Get.GetName(), err)
	} else {
		p.Spent, p.Extend, p.OneOff = req.Spent, req.Extend, req.OneOff
		p.CADigest, p.ReloadsCA = req.CaDigest, req.ReloadsCa
		p.watches = !req.OneOff
		err = s.readForAgent(ctx, p, req, resp)
	}
	if err == nil {
		if len(p.IDs) > 1 {
			resp.Reader = s.decide(p.IDs, req.Get.GetName(), secret.Read).ID
		}
		// A single ID is named too, because the agent may not have its SVID yet, and would assume an earlier one.
		resp.Readers = s.readersAmong(p.IDs, req.Get.GetName())
		return resp, nil
	}
	switch api.Code(err) {
	case codes.PermissionDenied, codes.NotFound, codes.InvalidArgument, codes.FailedPrecondition:
		if !req.OneOff {
			s.watchers.noteWaiting(req.Get.GetName(), p)
		}
		resp.Secret, resp.Unchanged = nil, false
		resp.Refused = api.ErrorToWire(s.cfg.RPC.Report(rpc.CallOf(ctx).Caller, method, err))
		return resp, nil
	}
	return nil, s.report(ctx, method, err)
}

// readersAmong returns those of a workload's IDs that may read a name by themselves. The loss of other IDs only removes
// denials, so the agent need not ask again while the workload has one of these.
func (s *Service) readersAmong(ids []string, name string) (readers []string) {
	for _, id := range ids {
		if s.decide([]string{id}, name, secret.Read).Allowed {
			readers = append(readers, id)
		}
	}
	return readers
}

// WriteSecret adds a version for a workload.
func (s *Service) WriteSecret(ctx context.Context, req *secretv1.WriteSecretRequest) (*secretv1.PutResponse, error) {
	p, err := s.principalOf(ctx, req.Evidence, writeCost)
	if err != nil {
		return nil, err
	}
	resp, err := s.Write(ctx, p, req.Put)
	return resp, s.report(ctx, secretv1.Broker_WriteSecret_FullMethodName, err)
}

// ListSecretNames lists names for a workload.
func (s *Service) ListSecretNames(ctx context.Context,
	req *secretv1.ListSecretNamesRequest) (*secretv1.ListResponse, error) {
	p, err := s.principalOf(ctx, req.Evidence, listCost)
	if err != nil {
		return nil, err
	}
	resp, err := s.List(ctx, p, req.List.GetPrefix(), req.List.GetAfter())
	return resp, s.report(ctx, secretv1.Broker_ListSecretNames_FullMethodName, err)
}

// UseTransit passes a workload's operation on to Reserved.Transit.
func (s *Service) UseTransit(ctx context.Context, req *secretv1.UseTransitRequest) (*secretv1.TransitResponse, error) {
	if req.Transit == nil {
		return nil, fmt.Errorf("%w: the request has no transit operation that this member supports",
			identity.ErrInvalid)
	}
	p, err := s.principalOf(ctx, req.Evidence, readCost)
	if err != nil {
		return nil, err
	}
	resp, err := s.Transit(ctx, p, req.Transit)
	return resp, s.report(ctx, secretv1.Broker_UseTransit_FullMethodName, err)
}

// Transit performs an operation with a key, and records a refusal. Reserved.Transit must be set.
func (s *Service) Transit(ctx context.Context, p Principal,
	req *secretv1.TransitRequest) (*secretv1.TransitResponse, error) {
	start := time.Now()
	resp, err := s.cfg.Reserved.Transit(ctx, p, req)
	s.cfg.RPC.Timed(ctx, rpc.WorkTransit, start, err)
	s.recordRefusal(ctx, &p, audit.UseTransit, secret.TransitPrefix+req.Key, err)
	return resp, err
}
