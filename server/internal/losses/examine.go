package losses

import (
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/internal/epoch"
	"countersign.io/countersign/server/checkup"
)

const (
	// After its report, a loss is a warning for warnFor, and is shown for showFor.
	warnFor = time.Hour
	showFor = 7 * 24 * time.Hour

	advice = "repeat the changes that were lost, above all bans, deletions and revocations"
)

func describe(e epoch.Epoch) string {
	return fmt.Sprintf("agent %s has seen revision %d and bundle %d, and the cluster was at %d and %d (%s, %s)",
		e.Loss.Agent, e.Loss.Seen.Revision, e.Loss.Seen.Sequence, e.Previous.Revision, e.Previous.Sequence, e.Cause,
		e.Loss.At.UTC().Format(time.RFC3339))
}

func (s *Service) log(e epoch.Epoch) {
	if !e.Cause.Discards() {
		s.cfg.Log.Error("the cluster was put back to an earlier state, and its agents follow: "+advice,
			"reason", describe(e))
	}
}

// Examine reports the recent losses. One that an operator has chosen, by a restore or a recovery, is only a notice.
func (s *Service) Examine(x *checkup.Report) {
	if s == nil {
		return
	}
	for _, e := range slices.Backward(s.cfg.State.History().Epochs) {
		age := s.cfg.Now().Sub(e.Loss.At)
		if e.Loss.Agent == "" || age >= showFor {
			continue
		}
		what := "it was put back to an earlier state: " + describe(e)
		if e.Cause.Discards() || age >= warnFor {
			x.Add(checkup.Notice, "cluster", what, advice+". This notice ends after a week")
		} else {
			x.Add(checkup.Warning, "cluster", what,
				advice+"; if nobody has restored anything, ban that agent. This warning ends after an hour")
		}
	}
}
