package failures

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/errtext"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// maxListed is how many callers of each kind a check names. Beyond checks.MaxFindings, notices would cause a warning.
const maxListed = 7

// Examine reports the callers that are still being refused. The text has no counts or times, so that the findings of
// all members about one agent are equal, and are listed once.
func (t *Tracker) Examine(_ context.Context, x *checks.Report) {
	counts := map[string]int{}
	add := func(severity string, s *series, what, todo string) {
		counts[severity]++
		if counts[severity] <= maxListed {
			x.Put(finding.Finding{
				Severity: severity,
				Subject:  place.Agent(s.agent.ID),
				Problem:  what + ". The error is: " + s.reason,
				Remedy:   todo,
			})
		} else if counts[severity] == maxListed+1 {
			x.Put(finding.Finding{
				Severity: severity,
				Subject:  place.Cluster(),
				Problem:  "more callers keep being rejected than the " + severity + "s list",
				Remedy:   "fix the listed findings, then check again to see the others",
			})
		}
	}
	for _, s := range t.current(t.expected) {
		if s.renewal {
			add(checks.Warning, &s, "the agent keeps failing to renew its own SVID. When that SVID expires, the "+
				"agent cannot get SVIDs for the workloads on its node", "fix the cause of the error")
			continue
		}
		todo := "fix the cause of the error"
		if s.agent.KubeAccount != "" {
			todo += ". If the check kube-settings has a warning too, follow that one. If you replace the cluster's " +
				"registration yourself, repeat all its agent accounts, or running agents lose access"
		}
		add(checks.Warning, &s, "the agent keeps failing node attestation although its credentials are valid, so "+
			"it cannot get SVIDs for the workloads on its node",
			todo)
	}
	for _, s := range t.current(t.others) {
		what := "a process keeps failing node attestation with a valid token of this cloud instance. It may be the " +
			"instance's agent, but any process there can get such a token"
		if s.agent.KubeAccount != "" {
			what = fmt.Sprintf("a pod on node %q keeps failing node attestation. Its token is valid, but its service "+
				"account %q is not configured for agents", s.agent.KubeNode, s.agent.KubeAccount)
		}
		add(checks.Notice, &s, what, "allow the caller only if you installed it as an agent, because an agent can "+
			"get the identities of its node's workloads. Otherwise, stop the caller")
	}
}

// current returns copies of the series to report, in order.
func (t *Tracker) current(callers table) (all []series) {
	now := t.cfg.Uptime()
	t.mu.Lock()
	for _, s := range callers {
		if s.reportable() && !s.ended(now) {
			all = append(all, *s)
		}
	}
	t.mu.Unlock()
	all = slices.DeleteFunc(all, func(s series) bool {
		admittedElsewhere := t.revisionOf(s.agent.ID) > s.revision
		return admittedElsewhere || t.banned(&s.agent)
	})
	slices.SortFunc(all, func(a, b series) int {
		return cmp.Or(cmp.Compare(a.agent.ID, b.agent.ID), cmp.Compare(a.agent.KubeAccount, b.agent.KubeAccount))
	})
	return all
}

// reasonOf shortens an error, which may quote what the caller has sent. Without backticks, no part of it can pose as a
// suggested command.
func reasonOf(err error) string {
	text := errtext.OnePrefix(fmt.Sprintf("%.700s", strings.TrimPrefix(err.Error(), "attesting the node: ")))
	return strings.ReplaceAll(identity.Printable(text), "`", `"`)
}
