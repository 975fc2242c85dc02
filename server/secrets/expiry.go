package secrets

import (
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/secrets/secretexpiry"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// How many secrets of each kind the check lists. The notices, their summaries, the eight notices about policies and the
// one about max_secret_ttl must fit into checks.MaxFindings, because more findings than that cause a warning.
const (
	maxLongLived  = 7
	maxShortLived = 3
	maxExpired    = 6
)

func examineLongLived(ctx context.Context, x *checks.Report, all []secretexpiry.Secret, now time.Time) {
	more := listSome(ctx, x, all, maxLongLived, func(s secretexpiry.Secret) {
		addExpiring(x, checks.Warning, s, now, "store a new version with \"countersign secret put NAME\", or "+
			"destroy the secret if it is no longer needed")
	})
	addSummary(ctx, x, checks.Warning, more, "more secret expires soon", "more secrets expire soon")
}

func examineShortLived(ctx context.Context, x *checks.Report, all []secretexpiry.Secret, now time.Time) {
	more := listSome(ctx, x, all, maxShortLived, func(s secretexpiry.Secret) {
		addExpiring(x, checks.Notice, s, now, "if a job replaces this secret, check that the job still runs. "+
			"Otherwise store a new version with \"countersign secret put NAME\"")
	})
	addSummary(ctx, x, checks.Notice, more,
		"more short-lived secret expires soon", "more short-lived secrets expire soon")
}

func examineExpired(ctx context.Context, x *checks.Report, all []secretexpiry.Secret) {
	more := listSome(ctx, x, all, maxExpired, func(s secretexpiry.Secret) {
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Secret(s.Name),
			Problem:  "the newest version of this secret has expired, so no workload gets it",
			Remedy:   "put a new version, or destroy the secret",
		})
	})
	addSummary(ctx, x, checks.Notice, more, "more secret has expired", "more secrets have expired")
}

// listSome calls add for the first secrets that the caller may see, and returns how many more the caller may see.
func listSome(ctx context.Context, x *checks.Report, all []secretexpiry.Secret, limit int,
	add func(secretexpiry.Secret)) (more int) {
	visible := 0
	for s := range checks.Each(ctx, x, all, func(s secretexpiry.Secret) any { return checks.Secret(s.Name) }) {
		visible++
		if visible <= limit {
			add(s)
		}
	}
	return max(visible-limit, 0)
}

func addExpiring(x *checks.Report, severity string, s secretexpiry.Secret, now time.Time, todo string) {
	x.Put(finding.Finding{
		Severity: severity,
		Subject:  place.Secret(s.Name),
		Problem: fmt.Sprintf("the newest version of this secret expires in %s (at %s). Workloads then lose the secret",
			prose.Duration(s.ExpiresAt.Sub(now)), s.ExpiresAt.UTC().Format(time.RFC3339)),
		Remedy:  todo,
		Command: "countersign secret uses -- " + shellword.Quote(s.Name),
	})
}

func addSummary(ctx context.Context, x *checks.Report, severity string, more int, one, many string) {
	if more > 0 {
		checks.ShowToScope(ctx, x, finding.Finding{
			Severity: severity,
			Subject:  place.General("secrets"),
			Problem:  prose.Count(more, one, many),
			Remedy:   "fix the listed findings, then check again to see the others",
		})
	}
}
