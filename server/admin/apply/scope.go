package apply

import (
	"context"
	"fmt"
	"slices"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/manifest"
)

// withScopesOfApply limits a Diff to the scopes that the caller's Apply would have. A Diff needs only the role reader,
// which the caller may have in more scopes, so it would otherwise match and prune records that the Apply cannot see.
// A plain diff of files that the caller could not apply keeps the reader's scopes, to show how the cluster differs.
func (s *Service) withScopesOfApply(ctx context.Context, options *adminv1.ApplyOptions,
	records []manifest.Record) (context.Context, error) {
	set, err := s.cfg.RPC.ScopesOfPart(ctx, adminv1.Manifests_Apply_FullMethodName, nil)
	if err != nil && options.AsApply {
		return nil, err
	}
	if set == nil {
		return ctx, nil
	}
	limited := scope.With(ctx, set)
	sees := s.visible(limited)
	outside := func(r manifest.Record) bool { return !r.Delete && !sees(r.Value) }
	if !options.AsApply && slices.ContainsFunc(records, outside) {
		return ctx, nil
	}
	return limited, nil
}

// chooseScope limits the run to the scope that the caller has named, if any. It gives no role there.
func (x *run) chooseScope(ctx context.Context) error {
	if x.scope == "" {
		return nil
	}
	if set, limited := scope.From(ctx); limited && !set.HasName(x.scope) {
		return fmt.Errorf("%w: your role is limited to %s, but --scope is %.80q", identity.RefusedNoRole, set, x.scope)
	}
	s, ok := x.state.Scope(x.scope)
	if !ok {
		return fmt.Errorf("%w: scope %.80q. To list the scopes, run: `countersign scope list`",
			identity.ErrNotFound, x.scope)
	}
	x.sees = x.visible(scope.With(ctx, scope.Set{s}))
	return nil
}

// checkOneScope keeps the changes within the named scope. Without one, an admin of several scopes may prune only if the
// result is the same for every scope that the files fit.
func (x *run) checkOneScope(ctx context.Context) {
	if x.scope != "" {
		for _, c := range x.changes {
			if c.records.New != nil && !x.sees(c.records.New) {
				x.faultf(c.Place, "%s is outside scope %s. Move it to files that you apply separately", c.Name, x.scope)
			}
		}
		return
	}
	set, _ := scope.From(ctx)
	if !x.options.Prune || len(set) < 2 {
		return
	}
	fits, ambiguous := false, false
	for _, s := range set {
		sees := x.visible(scope.With(ctx, scope.Set{s}))
		ofAnother := func(record any) bool { return !sees(record) && x.sees(record) }
		if !slices.ContainsFunc(x.listed, ofAnother) {
			fits, ambiguous = true, ambiguous || slices.ContainsFunc(x.owned, ofAnother)
		}
	}
	if !fits || ambiguous {
		x.faultf("", "--prune works on one scope at a time, but you have a role in %s. Name the scope of these files "+
			"with --scope",
			set)
	}
}

// warnOfPruningOtherScopes notices that a cluster-wide admin applies one team's files under an owner that another team
// uses too. The files of a whole installation fit no single scope, so they may prune anywhere.
func (x *run) warnOfPruningOtherScopes(ctx context.Context, records []manifest.Record) {
	_, limited := scope.From(ctx)
	if limited || x.scope != "" || len(x.pruned) == 0 || len(x.wanted) == 0 || len(x.faults) > 0 {
		return
	}
	if slices.ContainsFunc(records, func(r manifest.Record) bool {
		return slices.Contains(r.Accept, string(warning.PruneCrossesScopes))
	}) {
		return
	}
	var fitting, others scope.Set
	for _, s := range x.scopesWithFiles() {
		belongs := x.belongsTo(ctx, scope.Set{s})
		if slices.ContainsFunc(x.wanted, func(record any) bool { return !belongs(record) }) {
			others = append(others, s)
		} else {
			fitting = append(fitting, s)
		}
	}
	if len(others) == 0 {
		return
	}
	ofOthers := x.belongsTo(ctx, others)
	for _, s := range fitting {
		belongs := x.belongsTo(ctx, scope.Set{s})
		foreign := slices.DeleteFunc(slices.Clone(x.pruned), func(r any) bool { return belongs(r) || !ofOthers(r) })
		if len(foreign) > 0 {
			x.warnf(warning.PruneCrossesScopes, "", nil, "all records in the files are in scope %s, but --prune "+
				"deletes %s with the owner %s from other scopes, such as %s. Apply the files of all teams together, "+
				"or give each team its own --owner. If the files have no scope or role, you can also add --scope %[1]s",
				s.Name, prose.Count(len(foreign), "record", "records"), x.options.Owner, effects.Describe(foreign[0]))
			return
		}
	}
}

// scopesWithFiles returns the scopes that the files define, and the other stored ones.
func (x *run) scopesWithFiles() (all scope.Set) {
	for _, record := range x.wanted {
		if s, ok := record.(*identity.Scope); ok {
			all = append(all, s)
		}
	}
	for _, s := range scope.SetOf(x.state.Scopes()) {
		if !all.HasName(s.Name) {
			all = append(all, s)
		}
	}
	return all
}

// belongsTo returns a function that reports whether a record would be in the files of these teams. Besides the records
// that a team manages, those may hold its scope and the roles in that scope.
func (x *run) belongsTo(ctx context.Context, set scope.Set) func(record any) bool {
	manages := x.visible(scope.With(ctx, set))
	return func(record any) bool {
		switch r := record.(type) {
		case *identity.Scope:
			return set.HasName(r.Name)
		case *identity.RoleBinding:
			return set.HasName(r.Scope)
		case *identity.Entry:
			return set.HasName(r.AdminScope) || manages(r)
		}
		return manages(record)
	}
}
