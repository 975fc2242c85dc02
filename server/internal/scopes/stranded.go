package scopes

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn/scope"
	"countersign.io/countersign/internal/manifest"
	"countersign.io/countersign/internal/warning"
	"countersign.io/countersign/secret"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/internal/effects"
	"countersign.io/countersign/server/internal/write"
)

// This file reports stranded records, which package scope defines.

const (
	// levelStranded is the level from which a scope lists them.
	levelStranded = 6
	// maxStrandedBytes bounds that list, at about 4,000 entries.
	maxStrandedBytes = 128 << 10
	// maxStrandedFindings is how many of each severity one check lists.
	maxStrandedFindings = 7
)

type recordReader interface {
	Entries(after string, limit int) (page []*identity.Entry, next string)
	IntentionsOverlapping(from, to identity.Pattern, limit int) (rules []*identity.Intention, complete bool)
	SecretPoliciesOverlapping(prefix string, id identity.Pattern, limit int) (all []*secret.Policy, complete bool)
	ACMEAccounts() []identity.ACMEAccount
}

// inventory has the scopes, and all records in force that one could hold.
type inventory struct {
	scopes   scope.Set
	defaults scope.Defaults
	records  []any
	swept    bool // see settledScopes
}

func (s *Service) takeInventory(state Reader, now time.Time) *inventory {
	in := &inventory{
		scopes:   scope.SetOf(state.Scopes()),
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

// mayStrand reports whether a change takes anything from a scope.
func mayStrand(old, next *identity.Scope) bool {
	return !slices.Equal(old.Selectors, next.Selectors) || len(without(old.IDs, next.IDs)) > 0 ||
		len(without(old.Secrets, next.Secrets)) > 0 || len(without(old.DNSNames, next.DNSNames)) > 0
}

// strand warns of the records that a scope loses, and returns its new list of stranded ones. next is empty for a
// deletion.
func (in *inventory) strand(r *effects.Report, old, next *identity.Scope) (listed []string) {
	var stranded, handedOver []string
	was, is, size := scope.Set{old}, scope.Set{next}, 0
	others := slices.DeleteFunc(slices.Clone(in.scopes), func(s *identity.Scope) bool { return s.Name == old.Name })
	for _, record := range in.records {
		had := was.Manages(record, in.defaults)
		if (!had && !was.Lost(record)) || is.Manages(record, in.defaults) {
			continue
		}
		if others.Manages(record, in.defaults) {
			if had && is.HasID(granteeOf(record)) {
				handedOver = append(handedOver, effects.Describe(record))
			}
			continue
		}
		if had {
			stranded = append(stranded, effects.Describe(record))
		}
		name := scope.NameOf(record)
		size += len(name)
		if size <= maxStrandedBytes {
			listed = append(listed, name)
		}
	}
	r.WarnStranded(stranded)
	if len(handedOver) > 0 {
		r.Warn(warning.ScopeStrands, "these records pass to another scope, and stay in force, so scope %s keeps its "+
			"access until they are deleted: %s", old.Name, effects.Some(handedOver))
	}
	slices.Sort(listed)
	return listed
}

// planDeletion keeps the names of the records that a deletion strands, so that check goes on reporting them.
func (s *Service) planDeletion(r *effects.Report, in *inventory,
	old *identity.Scope) (write.Write[identity.Scope], error) {
	earlier, err := s.cfg.State.StrandedByDeletion()
	if err != nil {
		return nil, err
	}
	with := *old // and with what an earlier scope of its name has left
	with.Stranded = slices.Sorted(slices.Values(slices.Concat(old.Stranded, earlier[old.Name])))
	stranded := in.strand(r, &with, &identity.Scope{})
	if s.cfg.State.Level() < levelStranded {
		return write.ByKey[identity.Scope](s.cfg.State.DeleteScope, old.Name), nil
	}
	settled := in.settledScopes(earlier)
	return write.ByKey[identity.Scope](func(ctx context.Context, name string) error {
		return s.cfg.State.DeleteScopeAndList(ctx, name, stranded, settled)
	}, old.Name), nil
}

// settledScopes returns the deleted scopes whose stranded records are all gone. It returns each only once, so that the
// deletions of one batch do not repeat it.
func (in *inventory) settledScopes(deleted map[string][]string) (settled []string) {
	if in.swept {
		return nil
	}
	in.swept = true
	inForce := map[string]bool{}
	for _, record := range in.records {
		inForce[scope.NameOf(record)] = true
	}
	for name, stranded := range deleted {
		if !slices.ContainsFunc(stranded, func(record string) bool { return inForce[record] }) {
			settled = append(settled, name)
		}
	}
	slices.Sort(settled)
	return settled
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
func (s *Service) ExamineStranded(ctx context.Context, x *checkup.Report) {
	if s == nil {
		return
	}
	deleted, err := s.cfg.State.StrandedByDeletion()
	if err != nil {
		x.Add(checkup.Warning, "cluster", "stranded records may be missing here: "+err.Error(), "see the member's log")
	}
	if len(deleted) == 0 && len(s.cfg.State.Scopes()) == 0 {
		return
	}
	in := s.takeInventory(s.cfg.State, x.Now)
	lostBy, bySelector := map[string]string{}, map[identity.Selector]scope.Set{}
	for _, team := range slices.Sorted(maps.Keys(deleted)) {
		for _, name := range deleted[team] {
			lostBy[name] = "the deletion of scope " + team
		}
	}
	for _, team := range in.scopes {
		for _, name := range team.Stranded {
			lostBy[name] = "a change of scope " + team.Name
		}
		if n := len(team.Selectors); n > 0 {
			bySelector[team.Selectors[n-1]] = append(bySelector[team.Selectors[n-1]], team)
		}
	}
	caller, limited := scope.From(ctx)
	counts := map[string]int{}
	for _, record := range in.records {
		name, severity, why := scope.NameOf(record), checkup.Notice, ""
		visible := !limited || caller.Lost(record)
		if e, ok := record.(*identity.Entry); ok {
			visible = visible || caller.SeesEntry(e.SPIFFEID, e.Selectors)
			severity, why = in.judgeEntry(e, bySelector)
		}
		if cause := lostBy[name]; why == "" && cause != "" && !in.scopes.Manages(record, in.defaults) {
			why = cause + " has left it outside"
		}
		if why == "" || !visible {
			continue
		}
		counts[severity]++
		if counts[severity] <= maxStrandedFindings {
			x.Add(severity, name, effects.Describe(record)+" stays in force, and no team manages it: "+why,
				"delete it, or change it or a scope so that it fits")
		}
	}
	for _, severity := range []string{checkup.Warning, checkup.Notice} {
		if more := counts[severity] - maxStrandedFindings; more > 0 {
			x.Add(severity, "cluster", fmt.Sprintf("%d more records are stranded", more),
				"fix the listed ones first: the others are then shown")
		}
	}
}

// judgeEntry says why an entry is stranded whatever its history, or returns no reason. bySelector has each scope under
// one of its selectors.
func (in *inventory) judgeEntry(e *identity.Entry, bySelector map[identity.Selector]scope.Set) (severity, why string) {
	var teams scope.Set
	for _, x := range e.Selectors {
		teams = append(teams, bySelector[x]...)
	}
	teams = slices.DeleteFunc(teams, func(s *identity.Scope) bool { return !scope.Set{s}.HasWorkload(e.Selectors) })
	switch {
	case len(teams) == 0, teams.Manages(e, in.defaults):
	case teams.Holds(e):
		return checkup.Notice, "the default ID of its pods is outside " + teams.String()
	case teams.OwnerOfIDs(e) == nil:
		if other := in.scopes.OwnerOfIDs(e); other != nil {
			return checkup.Warning, fmt.Sprintf("it gives an ID of scope %s to workloads of %s", other.Name, teams)
		}
	}
	return checkup.Notice, ""
}
