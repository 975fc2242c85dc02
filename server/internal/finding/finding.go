// Package finding adds the findings of countersign check with their subjects, and decides which of them a scoped admin
// sees. A record decides that, and never the finding's text. A hidden finding is not added at all, so the problems of
// other teams cannot use up the report's limit.
package finding

import (
	"context"
	"iter"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn/scope"
	"countersign.io/countersign/internal/checks/place"
	"countersign.io/countersign/internal/checks/subject"
	"countersign.io/countersign/secret"
	"countersign.io/countersign/server/checkup"
)

// Add adds a finding whose subject is that of its place.
func Add(x *checkup.Report, severity string, where place.Place, what, todo string) {
	x.Add(severity, where.String(), what, todo)
	if x.Omitted == 0 {
		x.Findings[len(x.Findings)-1].Subject = where.Subject()
	}
}

// DefaultSubjects makes the whole installation the subject of the findings that state none.
func DefaultSubjects(all []*adminv1.Finding) {
	for _, f := range all {
		if f.Subject == nil {
			f.Subject = subject.New(subject.Cluster, "")
		}
	}
}

type visibleKey struct{}

// ForScope runs a check for a scoped admin, and keeps only the findings that have passed About, Each or ShowToScope.
// Nobody has compared any other finding with the caller's scopes, so it may be about another team.
func ForScope(ctx context.Context, x *checkup.Report, run func(context.Context, *checkup.Report)) {
	visible := slices.Clone(x.Findings)
	run(context.WithValue(ctx, visibleKey{}, &visible), x)
	x.Findings = slices.DeleteFunc(x.Findings, func(f *adminv1.Finding) bool { return !slices.Contains(visible, f) })
}

func markVisible(ctx context.Context, f *adminv1.Finding) {
	if visible, ok := ctx.Value(visibleKey{}).(*[]*adminv1.Finding); ok {
		*visible = append(*visible, f)
	}
}

// Secret is the stored name of a secret. That of a database or a transit key begins with its reserved prefix.
type Secret string

// About calls add if the caller may see the record, and makes the record the subject of the findings that add makes.
// The record is a Secret, or a pointer to an entry, an intention, a secret policy or an ACME account.
func About(ctx context.Context, x *checkup.Report, record any, add func()) {
	if set, limited := scope.From(ctx); limited && !holds(set, record) {
		return
	}
	before := len(x.Findings)
	add()
	for _, f := range x.Findings[before:] {
		f.Subject = PlaceOf(record).Subject()
		markVisible(ctx, f)
	}
}

// Each is About for the body of a loop. recordOf returns the record of an item.
func Each[T any](ctx context.Context, x *checkup.Report, items []T, recordOf func(T) any) iter.Seq[T] {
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
	return place.General("cluster")
}

// ShowToScope lets a scoped admin see the finding that was just added. It is for a check that has applied the caller's
// scopes itself, for example to count the findings that it does not list.
func ShowToScope(ctx context.Context, x *checkup.Report) {
	if x.Omitted == 0 {
		markVisible(ctx, x.Findings[len(x.Findings)-1])
	}
}

// SetCause links the finding that was just added to others, unless the report had no room for it. See package cause.
func SetCause(x *checkup.Report, kind, key string) {
	if x.Omitted == 0 {
		x.Findings[len(x.Findings)-1].Cause = &adminv1.Finding_Cause{Kind: kind, Key: key}
	}
}
