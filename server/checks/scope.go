package checks

import (
	"context"
	"iter"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// A record decides which findings a scoped admin sees, and never the finding's text. A hidden finding is not added at
// all, so the problems of other teams cannot use up the report's limit.

type visibleKey struct{}

// ForScope runs a check for a scoped admin, and keeps only the findings that have passed About, Each or ShowToScope.
// Nobody has compared any other finding with the caller's scopes, so it may be about another team.
func ForScope(ctx context.Context, x *Report, run func(context.Context, *Report)) {
	visible := slices.Clone(x.Findings)
	run(context.WithValue(ctx, visibleKey{}, &visible), x)
	x.Findings = slices.DeleteFunc(x.Findings, func(f *adminv1.Finding) bool { return !slices.Contains(visible, f) })
}

// markVisible lets a scoped admin see the findings that add makes.
func markVisible(ctx context.Context, x *Report, add func()) {
	before := len(x.Findings)
	add()
	if visible, ok := ctx.Value(visibleKey{}).(*[]*adminv1.Finding); ok {
		*visible = append(*visible, x.Findings[before:]...)
	}
}

// Secret is the stored name of a secret. That of a database or a transit key begins with its reserved prefix.
type Secret string

// About calls add if the caller may see the record, and shows the caller the findings that add makes.
// The record is a Secret, or a pointer to an entry, an intention, a secret policy or an ACME account.
func About(ctx context.Context, x *Report, record any, add func()) {
	if set, limited := scope.From(ctx); limited && !holds(set, record) {
		return
	}
	markVisible(ctx, x, add)
}

// Each is About for the body of a loop. recordOf returns the record of an item.
func Each[T any](ctx context.Context, x *Report, items []T, recordOf func(T) any) iter.Seq[T] {
	return func(yield func(T) bool) {
		more := true
		for i := 0; more && i < len(items); i++ {
			About(ctx, x, recordOf(items[i]), func() { more = yield(items[i]) })
		}
	}
}

func holds(set scope.Set, record any) bool {
	if name, ok := record.(Secret); ok {
		return set.HasSecret(string(name))
	}
	return set.Holds(record)
}

// PlaceOf returns the place of a record that About accepts.
func PlaceOf(record any) place.Place {
	switch r := record.(type) {
	case *identity.Entry:
		return place.Entry(r.ID)
	case *identity.Intention:
		return place.Intention(r.ID)
	case *secret.Policy:
		return place.SecretPolicy(r.Key())
	case *identity.ACMEAccount:
		return place.ACMEAccount(r.Name)
	case Secret:
		if name, ok := strings.CutPrefix(string(r), secret.TransitPrefix); ok {
			return place.TransitKey(name)
		}
		if name, ok := strings.CutPrefix(string(r), secret.DatabasePrefix); ok {
			return place.Database(name)
		}
		return place.Secret(string(r))
	}
	return place.Cluster()
}

// ShowToScope adds a finding that a scoped admin sees too. It is for a check that has applied the caller's scopes
// itself, for example to count the findings that it does not list.
func ShowToScope(ctx context.Context, x *Report, f finding.Finding) {
	markVisible(ctx, x, func() { x.Put(f) })
}
