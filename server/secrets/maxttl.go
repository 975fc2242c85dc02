package secrets

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secretexpiry"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// maxExamples is how many secrets the notice about max_secret_ttl names.
const maxExamples = 5

// checkMaxTTL enforces max_secret_ttl at the member that receives a request. The store must never do that, because
// members with different settings would then build different states from one log.
func (s *Service) checkMaxTTL(name string, ttl time.Duration) error {
	if !secretexpiry.Exceeds(ttl, s.cfg.MaxTTL) {
		return nil
	}

	expiry := "never expire"
	if ttl > 0 {
		expiry = "expire after " + typed.Format(ttl)
	}
	limit := typed.Format(s.cfg.MaxTTL)
	return fmt.Errorf("%w: the new version of secret %s would %s, but the setting max_secret_ttl allows at most %s. "+
		"Use --ttl %s or less", identity.ErrInvalid, name, expiry, limit, limit)
}

// examineMaxTTL counts the stored versions that exceed max_secret_ttl, among those that the caller may see.
func (s *Service) examineMaxTTL(ctx context.Context, x *checks.Report, versions []secretexpiry.Secret) {
	var names []string
	listSome(ctx, x, versions, len(versions), func(v secretexpiry.Secret) { names = append(names, v.Name) })
	if len(names) == 0 {
		return
	}

	counted := prose.Count(len(names), "stored version exceeds", "stored versions exceed")
	names = slices.Compact(names)
	examples := strings.Join(names[:min(len(names), maxExamples)], ", ")
	if len(names) > maxExamples {
		examples += " and " + prose.Count(len(names)-maxExamples, "more secret", "more secrets")
	}

	checks.ShowToScope(ctx, x, finding.Finding{
		Severity: checks.Notice,
		Subject:  place.General("secrets"),
		Problem:  fmt.Sprintf("%s max_secret_ttl (%s), in %s", counted, typed.Format(s.cfg.MaxTTL), examples),
		Remedy: `find the versions with "countersign secret versions NAME". If the newest is among them, ` +
			`first store a new version with --ttl. Then destroy the older versions that no workload needs`,
	})
}
