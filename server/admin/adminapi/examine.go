package adminapi

import (
	"context"
	"sync"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/change/aggregate"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Examine runs all checks. A check that cannot get its answer reports that as a finding, and the others still run.
func (s *Service) Examine(ctx context.Context, _ *adminv1.ExamineRequest) (*adminv1.ExamineResponse, error) {
	out := &adminv1.ExamineResponse{MemberId: s.cfg.MemberID, TrustDomain: s.cfg.TrustDomain.Name()}
	asked := make(chan aggregate.Findings, 1) // at the same time as the health, so that a dead member is awaited once
	go func(ctx context.Context) { asked <- s.cfg.Gather.AskOthers(ctx) }(ctx)
	ctx = skipmembers.Begin(ctx, skipmembers.ConnectTime)
	var input checks.Report
	began := s.cfg.Clock.Uptime()
	input.Healths, input.HealthErr = s.cfg.Cluster.Health(ctx)
	input.Now, input.Took = s.cfg.Now(), s.cfg.Clock.Uptime()-began
	input.Infos = peers.InfosOf(input.Healths)
	others := <-asked
	out.Dependencies, ctx = others.Dependencies.ToWire(), others.Dependencies.Context(ctx)
	for _, c := range s.cfg.Health.Checks() {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		x := input
		x.Check = c.Name
		c.Run(ctx, &x)
		others.AddTo(&x)
		out.Examined, out.Findings = append(out.Examined, c.Name), append(out.Findings, x.Findings...)
		if x.Omitted > 0 {
			more := finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Cluster(),
				Problem:  prose.Count(x.Omitted, "similar finding is", "similar findings are") + " not shown",
				Remedy:   "fix the listed findings, then check again to see the others",
			}
			out.Findings = append(out.Findings, more.ToWire(c.Name))
		}
	}
	checks.DefaultSubjects(out.Findings)
	s.nameAgents(out.Findings)
	s.completeJoins(out)
	return out, nil
}

// nameAgents adds the names of the agents that findings are about, because an agent's ID may be random.
func (s *Service) nameAgents(findings []*adminv1.Finding) {
	names := sync.OnceValue(func() *nodenames.Index { return nodenames.Among(s.cfg.Access.ActiveAgents()) })
	for _, f := range findings {
		if f.Subject.Kind == place.KindAgent {
			f.Subject.Name = names().Name(f.Subject.Key)
		}
	}
}
