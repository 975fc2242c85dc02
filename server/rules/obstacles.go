package rules

import (
	"fmt"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/intention"
	"countersign.io/countersign/internal/mesh/imports"
	"countersign.io/countersign/mesh"
)

// addObstacles says what stops a call before any rule is asked. The verdict stays that of the rules: scripts test them
// with it, and a workload may have a partner's bundle from an entry for another of its IDs.
func (s *Service) addObstacles(resp *adminv1.ExplainIntentionResponse, q intention.Query, now time.Time) {
	var obstacles []string
	add := func(obstacle, format string, args ...any) {
		obstacles, resp.Warnings = append(obstacles, obstacle), append(resp.Warnings, fmt.Sprintf(format, args...))
	}
	switch td, _, _ := strings.Cut(strings.TrimPrefix(q.From, "spiffe://"), "/"); {
	case td == s.cfg.TrustDomain.Name():
	case s.cfg.State.Federated(td) == nil:
		add("there is no federation with "+td,
			"there is no federation with %s, so proxies reject its certificates regardless of intentions", td)
	case s.cfg.Entries == nil, mesh.IsOutside(q.To):
	case !imports.Federating(s.cfg.Entries, []string{q.To}, td, now)[q.To]:
		add("the destination does not federate with "+td, "no entry for %s federates with %s, so its proxy rejects "+
			"the caller's certificate regardless of intentions. To fix this, %s", q.To, td, imports.HowToFederate)
	}
	for _, end := range [][2]string{{"caller", q.From}, {"destination", q.To}} {
		id, err := spiffeid.FromString(end[1])
		if err != nil {
			continue
		}
		if r := s.cfg.State.Revocations().Blocks(id, now); r != nil {
			add("a revocation blocks the "+end[0], "%s is revoked and gets no SVID until %s, so the call fails "+
				"regardless of intentions. For details, run: `countersign revocation list`",
				id, r.BlockUntil.UTC().Format(time.RFC3339))
		}
	}
	if len(obstacles) > 0 && resp.Decision.Verdict != intention.Denied.String() {
		resp.Decision.Reason += ", but " + strings.Join(obstacles, ", and ")
	}
}
