package federations

import (
	"context"
	"fmt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/server/checks/dependencies"
)

// Dependencies lists the partners' bundle endpoints, which this member must reach when it leads. fetch may be nil.
func (s *Service) Dependencies(
	fetch func(context.Context, identity.Federation) (*identity.Bundle, error)) (all []probe.Dependency) {
	if fetch == nil || !s.cfg.Federation.enabled() {
		return nil
	}
	for _, f := range s.cfg.State.Federations() {
		id := probe.ID{Kind: probe.Federation, Name: f.TrustDomain}
		all = append(all, probe.Dependency{
			ID: id, Version: fmt.Sprint(f.Revision),
			Try: func(ctx context.Context) error {
				wasFailing := s.cfg.Probes.Result(id).State == probe.StateFailing
				_, err := fetch(ctx, f)
				if err == nil && wasFailing && s.ownStates()[f.TrustDomain].GetFailures() > 0 {
					// The leader's next poll may be an hour away. Its status records the outcome of this one.
					_ = s.cfg.Federation.Refresher.Refresh(ctx, f.TrustDomain, s.cfg.State.Federations, s.StoreBundle)
				}
				return err
			},
		})
	}
	return all
}

// probeFails reports whether the leader's probe already has a finding for a partner. It has none if the leader has not
// answered, or can read the bundle but has not stored it.
func (s *Service) probeFails(ctx context.Context, trustDomain string) bool {
	leader, _, err := s.leader()
	id := probe.ID{Kind: probe.Federation, Name: trustDomain}
	return err == nil && dependencies.StateAt(ctx, id, leader.ID) == probe.StateFailing
}
