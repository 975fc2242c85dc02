package secrets

import (
	"context"
	"fmt"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretcopy"
	"countersign.io/countersign/server/secrets/secretcache"
)

// judgeCopies returns the state of each copy, to a principal that may read the name. It records its refusals.
func (s *Service) judgeCopies(ctx context.Context, p Principal, name string,
	all ...*secretv1.Copy) (states []secretv1.CopyState, err error) {
	if len(all) == 0 {
		return nil, nil
	}
	defer func() { s.recordRefusal(ctx, &p, audit.ReadSecret, name, err) }()
	if len(all) > secretcopy.MaxCopies {
		return nil, fmt.Errorf("%w: the client asked to check too many cached copies of a secret (at most %d are "+
			"allowed). This is probably a bug in the client",
			identity.ErrExhausted, secretcopy.MaxCopies)
	}
	g, err := s.Authorize(p, name, secret.Read)
	if err != nil {
		return nil, err
	}
	holder := secretcache.Holder(g.ID, g.Agent)
	if g.Who.Kind == syncKind {
		holder = g.Who.ID
	}
	states = make([]secretv1.CopyState, len(all))
	for i, c := range all {
		if states[i], err = s.cfg.Copies.Judge(name, holder, c, s.cfg.Clock.Latest()); err != nil {
			return nil, fmt.Errorf("%w: looking up a workload's cached copy of secret %s: %v",
				identity.ErrUnavailable, name, err)
		}
	}
	return states, nil
}

// readForAgent is Read for a workload that may hold copies. An agent whose own copy is lost is told that it still
// counts.
func (s *Service) readForAgent(ctx context.Context, p Principal, req *secretv1.ReadSecretRequest,
	resp *secretv1.ReadSecretResponse) (err error) {
	name := req.Get.GetName()
	if resp.Copies, err = s.judgeCopies(ctx, p, name, req.Copies...); err != nil {
		return err
	}
	for i, state := range resp.Copies {
		lost := state == secretv1.CopyState_COPY_STATE_LOST
		if lost && secretcopy.ParseReceipt(req.Copies[i].Receipt).ID == req.Have {
			resp.Secret, resp.Unchanged = &secretv1.Secret{Name: name}, true
			return nil
		}
	}
	if resp.Secret, resp.Unchanged, err = s.Read(ctx, p, name, req.Get.GetVersion(), req.Have); err != nil {
		s.reportFault(ctx, p, name, err, req.Copies...)
		return err
	}
	s.cfg.Copies.AddReceipt(resp.Secret)
	return nil
}

// readForResource is Read for a SecretSync, whose Secret may hold a copy.
func (s *Service) readForResource(ctx context.Context, p Principal, name string,
	have secretcopy.Have) (*secretv1.Secret, error) {
	if have.Receipt != "" {
		states, err := s.judgeCopies(ctx, p, name, &secretv1.Copy{Receipt: have.Receipt, Fault: have.Fault})
		switch {
		case err != nil:
			return nil, err
		case states[0] == secretv1.CopyState_COPY_STATE_LOST:
			return nil, fmt.Errorf("%w: the Kubernetes Secret holds a version of %s that Countersign has lost, for "+
				"example in a restore. Store the value again with \"countersign secret put NAME\", or destroy the "+
				"secret in Countersign",
				identity.ErrUnavailable, name)
		case have.Keep && states[0] == secretv1.CopyState_COPY_STATE_ENDED:
			return nil, fmt.Errorf("%w: the synced version of secret %s was destroyed or has expired, so its value "+
				"is withdrawn from the Kubernetes Secret",
				identity.ErrNotFound, name)
		case have.Keep:
			return &secretv1.Secret{Name: name, Receipt: have.Receipt}, nil
		}
	}
	got, _, err := s.Read(ctx, p, name, 0, have.ID)
	if err != nil {
		s.reportFault(ctx, p, name, err, &secretv1.Copy{Receipt: have.Receipt})
		return nil, err
	}
	s.cfg.Copies.AddReceipt(got)
	return got, nil
}

// reportFault tells countersign check that copies stay because the newest version is damaged or does not open.
func (s *Service) reportFault(ctx context.Context, p Principal, name string, err error, all ...*secretv1.Copy) {
	if api.Code(err) != codes.Internal {
		return
	}
	for _, c := range all {
		c.Fault = err.Error()
	}
	_, _ = s.judgeCopies(ctx, p, name, all...) // err says more
}
