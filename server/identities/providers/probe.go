package providers

import (
	"context"
	"fmt"

	"countersign.io/countersign/internal/task/probe"
)

// Dependencies lists the identity providers.
func (s *Service) Dependencies() (all []probe.Dependency) {
	for _, p := range s.cfg.Store.Providers() {
		all = append(all, probe.Dependency{
			ID: probe.ID{Kind: probe.Provider, Name: p.Name}, Version: fmt.Sprint(p.Revision), Local: len(p.JWKS) > 0,
			Try: func(ctx context.Context) error {
				s.Load()
				return s.cfg.Verifier.ProbeProvider(ctx, p.Name)
			},
		})
	}
	return all
}
