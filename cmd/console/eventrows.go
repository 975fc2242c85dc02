package console

import (
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/auditwords"
)

// An eventRow is one thing that happened. A change has several audit records: one before it is made, and one with its
// outcome. Each of those continues in further records if it is large.
type eventRow struct {
	*adminv1.Event                  // the first record of the outcome, or of the attempt if no outcome is on the page
	Records        []*adminv1.Event // all of them, newest first
}

// Differences says what a change did to its record, as "countersign audit query --changes" does.
func (r *eventRow) Differences() []string {
	isAttempt := func(e *adminv1.Event) bool { return e.Outcome != r.Outcome }
	return auditwords.DifferencesOf(slices.DeleteFunc(slices.Clone(r.Records), isAttempt))
}

// eventRows takes records that are sorted newest first. Every record ends up in exactly one row.
func eventRows(events []*adminv1.Event) (rows []*eventRow) {
	for _, row := range joinParts(events) {
		if outcome := outcomeOf(row, rows); outcome != nil {
			outcome.Records = append(outcome.Records, row.Records...)
		} else {
			rows = append(rows, row)
		}
	}
	return rows
}

// joinParts makes one row of the consecutive records that have the details "part: 1 of 2" and "part: 2 of 2".
func joinParts(events []*adminv1.Event) (rows []*eventRow) {
	for _, e := range events {
		i := slices.IndexFunc(rows, func(r *eventRow) bool {
			part := r.Details["part"]
			return part != "" && !strings.HasPrefix(part, "1 of ") && r.Member == e.Member && r.Seq == e.Seq+1
		})
		if i < 0 {
			i, rows = len(rows), append(rows, &eventRow{})
		}
		rows[i].Event, rows[i].Records = e, append(rows[i].Records, e)
	}
	return rows
}

// outcomeOf finds the row that says how an attempt ended. All changes of an apply share one request ID, so the subjects
// must match too. The outcome may have more of them, such as the ID of a new entry.
func outcomeOf(attempt *eventRow, newer []*eventRow) *eventRow {
	if attempt.Outcome != "attempted" || attempt.RequestId == "" {
		return nil
	}
	for _, r := range newer {
		sameCall := r.Member == attempt.Member && r.RequestId == attempt.RequestId && r.Action == attempt.Action
		hasAttempt := r.Records[len(r.Records)-1].Outcome == "attempted"
		lacks := func(subject string) bool {
			return !slices.Contains(r.Subjects, subject) && !auditwords.IsPlaceholder(r.Action, subject)
		}
		if sameCall && !hasAttempt && !slices.ContainsFunc(attempt.Subjects, lacks) {
			return r
		}
	}
	return nil
}

// reason says why a request was denied or has failed, in the words of the command line.
func reason(e *adminv1.Event) string {
	if e.Action == "connect" && e.Outcome == "refused" {
		return auditwords.Verdict(true, e.Details["rule"], e.Reason)
	}
	return auditwords.Reason(e.Reason)
}
