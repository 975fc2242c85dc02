package dataloss

import (
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

const (
	// After its report, a loss is a warning for warnFor, and is shown for showFor.
	warnFor = time.Hour
	showFor = 7 * 24 * time.Hour

	advice = "repeat the changes that were lost, especially bans, deletions and revocations"
)

func describe(e epoch.Epoch) string {
	return fmt.Sprintf("agent %s has seen revision %d and bundle %d, but the cluster was at revision %d and bundle "+
		"%d (%s, %s)",
		e.Loss.Agent, e.Loss.Seen.Revision, e.Loss.Seen.Sequence, e.Previous.Revision, e.Previous.Sequence, e.Cause,
		e.Loss.At.UTC().Format(time.RFC3339))
}

func (s *Service) log(e epoch.Epoch) {
	if !e.Cause.Discards() {
		s.cfg.Log.Error("the cluster was rolled back to an earlier state, which its agents now use; "+advice,
			"reason", describe(e))
	}
}

// Examine reports the recent losses. One that an operator has chosen, by a restore or a recovery, is only a notice.
func (s *Service) Examine(x *checks.Report) {
	for _, e := range slices.Backward(s.cfg.State.History().Epochs) {
		age := s.cfg.Now().Sub(e.Loss.At)
		if e.Loss.Agent == "" || age >= showFor {
			continue
		}
		what := "the cluster was rolled back to an earlier state: " + describe(e)
		if e.Cause.Discards() || age >= warnFor {
			x.Put(finding.Finding{
				Severity: checks.Notice,
				Subject:  place.Cluster(),
				Problem:  what,
				Remedy:   advice + ". This notice clears after a week",
			})
		} else {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Cluster(),
				Problem:  what,
				Remedy: advice + ". If nobody restored anything, ban that agent. This warning becomes a notice " +
					"after an hour",
			})
		}
	}
}
