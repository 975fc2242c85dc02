package insight

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// The records say what would be given. This file asks the services that decide whether it is.

// withheld says why an entry does not give an ID now, or returns nil. Without an entry, it says why nothing does.
func (s *Service) withheld(e *identity.Entry, text string) error {
	if s.cfg.Withheld == nil {
		return nil
	}
	id, err := spiffeid.FromString(text)
	if err != nil {
		return err
	}
	return s.cfg.Withheld(e, id)
}

// agentRefused says why members do not serve the agent that the selectors name, or returns nil.
func (s *Service) agentRefused(sel []identity.Selector) error {
	i := slices.IndexFunc(sel, func(x identity.Selector) bool { return x.Name() == "agent:id" })
	if i < 0 {
		return nil
	}
	a, ok := s.cfg.State.Agent(sel[i].Value())
	switch {
	case !ok:
		return nil
	case a.Banned:
		return fmt.Errorf("agent %s is banned", cmp.Or(a.Name, a.ID))
	}
	return s.withheld(nil, a.ID)
}

// decideSource marks a source that does not give the ID now. e is nil if it has no entry.
func (s *Service) decideSource(x *source, e *identity.Entry, id string) {
	err := s.withheld(e, id)
	if err == nil && e != nil {
		err = s.agentRefused(e.Selectors)
	}
	if err != nil && !x.Withheld {
		x.Withheld, x.Why = true, x.Why+", but not now: "+err.Error()
	}
}

// decideSecrets finds the allowances that have no effect for the ID.
func (s *Service) decideSecrets(ctx context.Context, d *description) error {
	for _, p := range d.SecretPolicies {
		if p.Deny || s.cfg.CheckSecret == nil {
			continue
		}
		for _, can := range p.Can {
			res, err := s.cfg.CheckSecret(ctx,
				&adminv1.CheckSecretAccessRequest{Ids: []string{d.Id}, Name: p.Prefix, Capability: can})
			if err != nil {
				return err
			}
			if !res.Allowed {
				d.Overruled = append(d.Overruled, &adminv1.DescribeIdentityResponse_Overruled{
					Prefix: p.Prefix, Id: p.Id, Capability: can, Why: res.Reason,
				})
			}
		}
	}
	return nil
}
