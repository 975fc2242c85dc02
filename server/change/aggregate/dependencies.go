package aggregate

import (
	"context"

	"countersign.io/countersign/server/checks/dependencies"
)

// renewDependencies renews this member's results in the background, so that the wait overlaps with other work.
func (s *Service) renewDependencies(ctx context.Context) <-chan dependencies.List {
	renewed := make(chan dependencies.List, 1)
	go func() { renewed <- dependencies.Of(ctx, s.cfg.MemberID, s.cfg.Probes.Renew(ctx)) }()
	return renewed
}
