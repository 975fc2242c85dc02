package intentions

import (
	"iter"
	"slices"
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/server/change/effects"
)

// addObstacles says what stops a call before any rule is asked. The verdict stays that of the rules: scripts test them
// with it, and a workload may have a partner's bundle from an entry for another of its IDs.
func (s *Service) addObstacles(resp *adminv1.ExplainIntentionResponse, q intention.Query, now time.Time) {
	known := effects.Obstacles{
		TrustDomain: s.cfg.TrustDomain, Now: now, Federated: s.cfg.State.Federated,
		Revocations: s.cfg.State.Revocations(),
		Entries: func(ids identity.Pattern, _ string) iter.Seq[*identity.Entry] {
			return slices.Values(s.cfg.State.EntriesGiving(ids))
		},
	}
	var obstacles []string
	for _, o := range known.Between(q.From, q.To) {
		obstacles, resp.Warnings = append(obstacles, o.Brief), append(resp.Warnings, o.Text)
	}
	if len(obstacles) > 0 && resp.Decision.Verdict != intention.Denied.String() {
		resp.Decision.Reason += ", but " + strings.Join(obstacles, ", and ")
	}
}
