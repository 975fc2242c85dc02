package scopes

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/store/orphaned"
)

// This file reports stranded records, which package scope defines.

const (
	// maxStrandedBytes bounds the notes of one change, at about 8,000 entries. They must fit into its command.
	maxStrandedBytes = 512 << 10
	// noteBytes is the size of an encoded note without its names.
	noteBytes = len(`{"record":"","scopes":[""]},`)
	// maxStrandedFindings is how many of each severity one check lists.
	maxStrandedFindings = 7
)

// inventory has the scopes, and all records in force that one could hold.
type inventory struct {
	scopes   *scope.Index
	defaults scope.Defaults
	records  []any
	indexed  func() *scope.Records
	searched bool // see within
}

func (s *Service) takeInventory(state Reader, now time.Time) *inventory {
	in := &inventory{
		scopes:   scope.NewIndex(scope.SetOf(state.Scopes())),
		defaults: scope.Defaults{TrustDomain: s.cfg.TrustDomain, Clusters: state.KubeClusters()},
	}
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Entry
		page, after = state.Entries(after, 10_000)
		in.records = appendInForce(in.records, now, page...)
	}
	rules, _ := state.IntentionsOverlapping("*", "*", math.MaxInt32)
	in.records = appendInForce(in.records, now, rules...)
	policies, _ := state.SecretPoliciesOverlapping(secret.Root, "*", math.MaxInt32)
	in.records = appendInForce(in.records, now, policies...)
	for _, a := range state.ACMEAccounts() {
		in.records = append(in.records, &a)
	}
	in.indexed = sync.OnceValue(func() *scope.Records { return scope.NewRecords(in.records) })
	return in
}

func appendInForce[T any](all []any, now time.Time, records ...*T) []any {
	for _, r := range records {
		if !manifest.Expired(r, now) {
			all = append(all, r)
		}
	}
	return all
}

// within returns the records that a scope holds. Indexing them costs several times as much as looking at each once, so
// only a call that changes several scopes does that.
func (in *inventory) within(s *identity.Scope) []any {
	if in.searched {
		return in.indexed().Within(s)
	}
	in.searched = true
	return slices.DeleteFunc(slices.Clone(in.records), func(record any) bool { return !(scope.Set{s}).Holds(record) })
}

// mayStrand reports whether a change takes anything from a scope.
func mayStrand(old, next *identity.Scope) bool {
	return !slices.Equal(old.Selectors, next.Selectors) || len(without(old.IDs, next.IDs)) > 0 ||
		len(without(old.Secrets, next.Secrets)) > 0 || len(without(old.DNSNames, next.DNSNames)) > 0
}

// strand warns of the records that a scope loses, and notes them for check. next is empty for a deletion.
func (in *inventory) strand(r *effects.Report, old, next *identity.Scope) {
	var lost, handedOver []string
	was, is, size := scope.Set{old}, scope.Set{next}, 0
	for _, record := range in.within(old) {
		if is.Manages(record, in.defaults) {
			continue
		}
		others := slices.DeleteFunc(in.scopes.For(record), func(s *identity.Scope) bool { return s.Name == old.Name })
		managed := was.Manages(record, in.defaults) // otherwise a default ID has stranded it earlier
		if others.Manages(record, in.defaults) {
			if managed && is.HasID(granteeOf(record)) {
				handedOver = append(handedOver, effects.Describe(record))
			}
			continue
		}
		if managed {
			lost = append(lost, effects.Describe(record))
		}
		name := scope.NameOf(record)
		size += noteBytes + len(name) + len(old.Name)
		if size <= maxStrandedBytes {
			r.Stranded = append(r.Stranded, orphaned.Note{Record: name, Scopes: []string{old.Name}})
		}
	}
	r.WarnStranded(lost)
	if len(handedOver) > 0 {
		r.Warn(warning.ScopeStrands, "these records move to another scope and stay in effect, so scope %s keeps its "+
			"access until they are deleted: %s", old.Name, effects.Some(handedOver))
	}
}

// granteeOf returns whom an intention or a policy allows, or "".
func granteeOf(record any) string {
	if r, ok := record.(*identity.Intention); ok && r.Action == identity.Allow {
		return string(r.From)
	}
	if p, ok := record.(*secret.Policy); ok && !p.Deny {
		return string(p.ID)
	}
	return ""
}

// ExamineStranded reports the stranded records. A scoped admin gets those that concern its scopes.
func (s *Service) ExamineStranded(ctx context.Context, x *checks.Report) {
	notes, err := s.cfg.State.Stranded()
	if err != nil {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Cluster(),
			Problem:  "cannot list all orphaned records: " + err.Error(),
			Remedy:   "see the member's log",
		})
	}
	if len(notes) == 0 && len(s.cfg.State.Scopes()) == 0 {
		return
	}
	in := s.takeInventory(s.cfg.State, x.Now)
	caller, limited := scope.From(ctx)
	counts := map[string]int{}
	for _, record := range in.records {
		name, severity, why := scope.NameOf(record), checks.Notice, ""
		note, noted := notes[name]
		visible := !limited || caller.Lost(note)
		if e, ok := record.(*identity.Entry); ok {
			visible = visible || caller.SeesEntry(e.SPIFFEID, e.Selectors)
			severity, why = in.judgeEntry(e)
		}
		if why == "" && noted && !in.scopes.For(record).Manages(record, in.defaults) {
			why = "it was in scope " + strings.Join(note.Scopes, " and ")
		}
		if why == "" || !visible {
			continue
		}
		counts[severity]++
		if counts[severity] <= maxStrandedFindings {
			checks.ShowToScope(ctx, x, finding.Finding{
				Severity: severity,
				Subject:  checks.PlaceOf(record),
				Problem:  effects.Describe(record) + " is still in effect, but no scope manages it: " + why,
				Remedy:   "delete the record, or change the record or a scope so that one scope covers it",
			})
		}
	}
	for _, severity := range []string{checks.Warning, checks.Notice} {
		if more := counts[severity] - maxStrandedFindings; more > 0 {
			checks.ShowToScope(ctx, x, finding.Finding{
				Severity: severity,
				Subject:  place.Cluster(),
				Problem:  fmt.Sprintf("%s orphaned", prose.Count(more, "more record is", "more records are")),
				Remedy:   "fix the listed findings, then check again to see the others",
			})
		}
	}
}

// judgeEntry says why an entry is stranded whatever its history, or returns no reason.
func (in *inventory) judgeEntry(e *identity.Entry) (severity, why string) {
	teams := in.scopes.WithWorkload(e.Selectors)
	slices.SortStableFunc(teams, func(a, b *identity.Scope) int { // they are named in the order of the selectors
		return cmp.Compare(slices.Max(a.Selectors), slices.Max(b.Selectors))
	})
	switch {
	case len(teams) == 0, teams.Manages(e, in.defaults):
	case teams.Holds(e):
		return checks.Notice, "the default ID of its pods is outside " + teams.String()
	case teams.OwnerOfIDs(e) == nil:
		if other := in.scopes.OwnerOfIDs(e); other != nil {
			return checks.Warning, fmt.Sprintf("it gives an ID of scope %s to workloads of %s", other.Name, teams)
		}
	}
	return checks.Notice, ""
}
