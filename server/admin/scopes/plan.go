package scopes

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// maxOverlaps is how many overlaps are reported.
const maxOverlaps = 5

// Kind returns the kind of scopes. after has the records as they will be. An update requires the new record's
// Revision, unless that is 0.
func (s *Service) Kind(after Reader) *write.Kind[identity.Scope] {
	type record = identity.Scope
	records := sync.OnceValue(func() *inventory { return s.takeInventory(after, s.cfg.Now()) })
	index := sync.OnceValue(func() *overlapIndex { return indexOverlaps(after.Scopes()) })
	roles := sync.OnceValue(func() grants { return grantsIn(after) })
	return &write.Kind[record]{
		Table: "scopes", Key: func(r *record) string { return r.Name },
		Revision: func(r *record) uint64 { return r.Revision },
		Call: func(old, next *record) (string, any) {
			switch {
			case next == nil:
				return adminv1.Scopes_DeleteScope_FullMethodName, &adminv1.ScopeRequest{Name: old.Name}
			case old == nil:
				return adminv1.Scopes_CreateScope_FullMethodName, ToWire(next)
			}
			return adminv1.Scopes_UpdateScope_FullMethodName, ToWire(next)
		},
		Plan: func(_ context.Context, r *effects.Report, old, next *record) (write.Write[record], error) {
			if next == nil {
				describeDeletion(r, roles(), old)
				records().strand(r, old, &record{})
				return write.ByKey[record](s.cfg.State.DeleteScope, old.Name), nil
			}
			was, stored := cmp.Or(old, &record{}), *next
			stored.Since = was.Since
			describeChange(r, was, next)
			if next.Revision != 0 { // a command sends the revision that it has read; a file states the whole list
				refuseLostSelectors(r, was, next)
			}
			effects.Examine(r, old, &stored, func(x *record) {
				examine(r, s.cfg.TrustDomain, after, roles(), x, index().overlapping(x))
			})
			if old != nil && mayStrand(old, next) {
				records().strand(r, old, next)
			}
			return func(ctx context.Context) (record, error) {
				if old == nil {
					return s.cfg.State.CreateScope(ctx, *next)
				}
				return s.cfg.State.UpdateScope(ctx, *next, next.Revision)
			}, nil
		},
	}
}

func describeDeletion(r *effects.Report, roles grants, old *identity.Scope) {
	if admins, _ := roles.adminsOf(old); len(admins) > 0 {
		r.Lose("these no longer grant a role: %s", effects.Some(admins))
		r.Warn(warning.ScopeRolesEnd, "the roles in scope %s are removed permanently, even if you recreate the "+
			"scope. Delete the records that granted them: %s", old.Name, effects.Some(admins))
	}
}

func describeChange(r *effects.Report, old, next *identity.Scope) {
	compare(r, next.Name, "IDs", old.IDs, next.IDs)
	compare(r, next.Name, "secrets", old.Secrets, next.Secrets)
	compare(r, next.Name, "DNS names", old.DNSNames, next.DNSNames)
	for _, sel := range alternativesOnlyIn(next, old) {
		r.Gain("the admins of scope %s get the workloads with %s", next.Name, sel)
	}
	for _, sel := range old.Alternatives() {
		if !(scope.Set{next}).HasWorkload(sel) {
			r.Lose("the admins of scope %s lose some or all workloads with %s", next.Name, sel)
		}
	}
}

func alternativesOnlyIn(a, b *identity.Scope) [][]identity.Selector {
	others := b.Alternatives()
	return slices.DeleteFunc(a.Alternatives(), func(sel []identity.Selector) bool {
		return slices.ContainsFunc(others, func(other []identity.Selector) bool { return slices.Equal(sel, other) })
	})
}

// refuseLostSelectors refuses an update that was probably meant to add a selector or an alternative, and replaces one.
// If it brings new alternatives, each that goes must have a successor among them.
func refuseLostSelectors(r *effects.Report, old, next *identity.Scope) {
	added := alternativesOnlyIn(next, old)
	for _, gone := range alternativesOnlyIn(old, next) {
		succeeds := func(sel []identity.Selector) bool {
			return !effects.MeantToAdd(without(gone, sel), without(sel, gone))
		}
		if len(added) > 0 && !slices.ContainsFunc(added, succeeds) {
			r.Refuse(warning.SelectorsWidened, "the new list replaces all selectors, so scope %s no longer requires "+
				"%s, and its operators can give identities to other workloads. Repeat the old selectors beside the "+
				"new ones, with the word %q between alternatives. If some should go, leave them out in a second update",
				next.Name, prose.Escape(effects.Some(without(gone, added[0]))), identity.Or)
			return
		}
	}
}

func without[T comparable](a, b []T) []T {
	return slices.DeleteFunc(slices.Clone(a), func(x T) bool { return slices.Contains(b, x) })
}

func compare[T ~string](r *effects.Report, name, what string, old, next []T) {
	if added := without(next, old); len(added) > 0 {
		r.Gain("the admins of scope %s get the %s %s", name, what, effects.Some(added))
	}
	if dropped := without(old, next); len(dropped) > 0 {
		r.Lose("the admins of scope %s lose the %s %s", name, what, effects.Some(dropped))
	}
}

// examine says what is probably wrong with a scope as it stands. all has the scopes that may overlap it.
func examine(r *effects.Report, td spiffeid.TrustDomain, state Reader, roles grants, s *identity.Scope,
	all []identity.Scope) {
	overlaps := 0
	for i := range all {
		if other := &all[i]; other.Name != s.Name && overlaps < maxOverlaps {
			if shared := scope.Overlap(s, other); shared != "" {
				overlaps++
				r.Warn(warning.ScopeOverlaps, "this scope shares %s with scope %s, so the admins of both can manage "+
					"them",
					shared, other.Name)
			}
		}
	}
	if len(s.IDs) > 0 && len(s.Selectors) == 0 {
		r.Warn(warning.ScopeNoWorkloads, "this scope has no selectors, so its operators cannot create entries. Add a "+
			"selector, such as k8s:ns:%[1]s or agent:label:team:%[1]s", s.Name)
	}
	if slices.ContainsFunc(s.Alternatives(), func(sel []identity.Selector) bool {
		return !slices.ContainsFunc(sel, marksTeam)
	}) {
		r.Warn(warning.ScopeAllWorkloads, "this scope's selectors also match other teams' workloads, so its "+
			"operators could give identities to those. Each alternative needs a narrower selector, such as "+
			"k8s:ns:%[1]s or agent:label:team:%[1]s", s.Name)
	}
	defaults := scope.Defaults{TrustDomain: td, Clusters: state.KubeClusters()}
	if names := scope.ForeignDefaults(scope.OfPods(*s), defaults); len(names) > 0 {
		r.Warn(warning.ScopeDefaults, "this scope's pods in Kubernetes cluster %s have default IDs outside the "+
			"scope, so its operators cannot manage their entries. %s",
			effects.Some(names), scope.DefaultsRemedy(s, nil, defaults))
	}
	if _, ended := roles.adminsOf(s); len(ended) > 0 {
		r.Warn(warning.ScopeRolesEnd, "these records belong to an earlier scope with this name, and grant no role "+
			"until they are deleted and created again: %s", effects.Some(ended))
	}
}

// marksTeam reports whether a selector can tell one team's workloads from another's. A way of attesting, a region, and
// a name that every namespace may use cannot.
func marksTeam(s identity.Selector) bool {
	return s.Proven() && !slices.Contains([]string{
		"agent:kind", identity.SelectorAWSRegion, identity.SelectorGCPRegion, identity.SelectorGCPZone,
		"k8s:sa", "k8s:pod-name", identity.SelectorContainerName, identity.SelectorContainerImage,
	}, s.Name())
}

// ExamineRoles reports the entries and role bindings that give no role, because their scope was deleted.
func (s *Service) ExamineRoles(_ context.Context, x *checks.Report) {
	report := func(name string, since uint64, where place.Place, command string) {
		if found, _ := s.cfg.State.Scope(name); name != "" && !scope.Stands(found, since) {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  where,
				Problem:  "this record grants no role, because its scope " + name + " was deleted",
				Remedy: "delete the record, and create it again if the scope was recreated. To delete it, run: `" +
					command + "`",
			})
		}
	}
	for _, b := range s.cfg.State.RoleBindings() {
		report(b.Scope, b.Since, place.RoleBinding(b.Name), "countersign role unbind "+b.Name)
	}
	for _, e := range s.cfg.State.AllAdminEntries() {
		if !e.Expired(x.Now) {
			report(e.AdminScope, e.PowerGeneration, place.Entry(e.ID), "countersign entry delete "+e.ID)
		}
	}
}

// grants has the records that give a role, by the name of its scope.
type grants map[string][]grant

// grant is a role binding or an entry.
type grant struct {
	binding *identity.RoleBinding
	entry   *identity.Entry
}

func grantsIn(state Reader) grants {
	all := grants{}
	for _, b := range state.RoleBindings() {
		all[b.Scope] = append(all[b.Scope], grant{binding: &b})
	}
	for _, e := range state.AllAdminEntries() {
		all[e.AdminScope] = append(all[e.AdminScope], grant{entry: e})
	}
	return all
}

// adminsOf names the records that give a role in the scope, and those that gave one in an earlier scope of its name.
func (all grants) adminsOf(s *identity.Scope) (admins, ended []string) {
	add := func(since uint64, text string) {
		if since == 0 || (s.Since != 0 && scope.Stands(s, since)) { // zero: it is not stored yet
			admins = append(admins, text)
		} else {
			ended = append(ended, text)
		}
	}
	for _, g := range all[s.Name] {
		if b, e := g.binding, g.entry; b != nil {
			add(b.Since, fmt.Sprintf("role binding %s (%s)", b.Name, b.Role))
		} else {
			add(e.PowerGeneration, fmt.Sprintf("entry %s for %s (%s)", e.ID, e.SPIFFEID, e.AdminRole))
		}
	}
	slices.Sort(admins)
	slices.Sort(ended)
	return admins, ended
}
