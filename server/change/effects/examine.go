package effects

import (
	"context"
	"fmt"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// maxFindings is how many findings of each severity one check lists. Together they stay below checks.MaxFindings,
// beyond which notices would turn into a warning.
const maxFindings = 7

// findings turns the warnings about stored records into findings of countersign check.
type findings struct {
	*plan
	report *checks.Report
	counts map[string]int            // by severity
	issued map[identity.Pattern]bool // a cache of isIssued
}

func (p *Planner) newFindings(ctx context.Context, x *checks.Report) *findings {
	f := &findings{p.newPlan(), x, map[string]int{}, map[identity.Pattern]bool{}}
	f.scopes, _ = scope.From(ctx)
	return f
}

// skips reports whether a record is outside the caller's scopes.
func (f *findings) skips(record any) bool { return f.scopes != nil && !f.scopes.Holds(record) }

// flush reports the warnings of the record that was just examined. command shows that record.
func (f *findings) flush(ctx context.Context, record any, todo, command string) {
	severity := checks.Notice
	for _, w := range f.Warnings {
		if w.Kind != Caution {
			severity = checks.Warning
		}
	}
	if f.counts[severity]++; f.counts[severity] <= maxFindings {
		checks.About(ctx, f.report, record, func() {
			f.report.Put(finding.Finding{
				Severity: severity,
				Subject:  checks.PlaceOf(record),
				Problem:  strings.Join(f.Texts(), "; "),
				Remedy:   todo,
				Command:  command,
			})
		})
	}
	f.Report = Report{}
}

func (f *findings) summarize(ctx context.Context, plural string) {
	for _, severity := range []string{checks.Warning, checks.Notice} {
		if more := f.counts[severity] - maxFindings; more > 0 {
			checks.ShowToScope(ctx, f.report, finding.Finding{
				Severity: severity,
				Subject:  place.Cluster(),
				Problem:  fmt.Sprintf("more %s have similar findings (%d not shown)", plural, more),
				Remedy:   "fix the listed findings, then check again to see the others",
			})
		}
	}
}

// ExamineEntries reports the stored entries that cannot match, that give nothing, or that cross Kubernetes clusters.
func (p *Planner) ExamineEntries(ctx context.Context, x *checks.Report) {
	f := p.newFindings(ctx, x)
	f.surplusNamed = map[string]bool{}
	var crossing []*identity.Entry
	for after, more := "", true; more && ctx.Err() == nil; more = after != "" {
		page, next := p.index.Entries(after, 1000)
		for _, e := range page {
			if e.Expired(f.now) || f.skips(e) {
				continue
			}
			if f.crossesClusters(e) {
				crossing = append(crossing, e)
			}
			f.examineEntry(e)
			if len(f.Warnings) > 0 {
				f.flush(ctx, e,
					todo(e.ManagedBy, "delete the entry, or correct it with \"countersign entry update ID\". "+
						"The flags --add-selector and --remove-selector keep the other selectors"),
					"countersign entry show "+e.ID)
			}
		}
		after = next
	}
	f.summarize(ctx, "entries")
	f.reportCrossing(ctx, crossing)
}

// ExamineRules reports the stored intentions that have no effect, that override others, or that allow an unissued ID.
func (p *Planner) ExamineRules(ctx context.Context, x *checks.Report) {
	f := p.newFindings(ctx, x)
	for after, more := "", true; more && ctx.Err() == nil; more = after != "" {
		page, next := p.cfg.State.Intentions(after, 1000)
		for _, r := range page {
			if !f.enforced(r) || f.skips(r) {
				continue
			}
			f.examineRule(r)
			if r.Action == identity.Allow {
				f.noteUnissued("intention", r.From)
				f.noteUnissued("intention", r.To)
			}
			if len(f.Warnings) > 0 {
				f.flush(ctx, r,
					todo(r.ManagedBy, "if that is not intended, update or delete the intention. Use --dry-run to see "+
						"who would gain access"), "countersign intention show "+r.ID)
			}
		}
		after = next
	}
	f.summarize(ctx, "intentions")
}

// ExaminePolicies is ExamineRules for the stored secret policies.
func (p *Planner) ExaminePolicies(ctx context.Context, x *checks.Report) {
	f := p.newFindings(ctx, x)
	for _, policy := range p.cfg.State.SecretPolicies() {
		if ctx.Err() != nil {
			return
		}
		if f.skips(&policy) {
			continue
		}
		f.examinePolicy(&policy)
		if !policy.Deny {
			f.noteUnissued("policy", policy.ID)
		}
		if len(f.Warnings) > 0 {
			f.flush(ctx, &policy,
				"if that is not intended, set the correct policy first, and then delete this one. Use --dry-run to "+
					"see who would gain access",
				"countersign secret policy list -- "+policy.Prefix)
		}
	}
	f.summarize(ctx, "secret policies")
}

func todo(manager, otherwise string) string {
	if manager != "" {
		return "if that is not intended, change " + manager + ", which manages this record"
	}
	return otherwise
}
