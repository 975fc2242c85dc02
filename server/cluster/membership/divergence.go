package membership

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// ExamineDivergence reports members whose states differ without a majority, and each saved copy of a diverged state. A
// member that is being rebuilt does not issue, which ExamineMembers reports.
func (s *Service) ExamineDivergence(_ context.Context, x *checks.Report) {
	const runbook = "docs/RUNBOOKS.md#countersignstatediverged"
	for _, id := range slices.Sorted(maps.Keys(x.Infos)) {
		info := x.Infos[id]
		if info.Disputed != "" {
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  place.Member(id),
				Problem:  info.Disputed,
				Remedy: "start and upgrade all members, so that a majority can agree on the correct state. " +
					"If that does not help, see " + runbook,
			})
		}
		for _, c := range info.SavedCopies {
			severity := checks.Warning
			if c.Urgent {
				severity = checks.Error
			}
			x.Put(finding.Finding{
				Severity: severity,
				Subject:  place.Member(id),
				Problem: fmt.Sprintf("this member's state had diverged from the cluster's. A copy of the diverged "+
					"state is in %s (%s)", c.Path, c.Summary),
				Remedy: "read report.json in that directory, repeat the changes that were lost, and then delete " +
					"the directory. See " + runbook,
			})
		}
	}
}
