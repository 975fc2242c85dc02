// Package finding adds the findings of countersign check that are about a record which a scope can hold. The record
// decides who sees a finding, and never the finding's text. A hidden finding is not added at all, so the problems of
// other teams cannot use up the report's limit.
package finding

import (
	"context"
	"iter"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/authn/scope"
	"countersign.io/countersign/internal/checks/subject"
	"countersign.io/countersign/secret"
	"countersign.io/countersign/server/checkup"
)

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
		f.Subject = subjectOf(record)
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

func subjectOf(record any) *adminv1.Finding_Subject {
	name, ok := record.(Secret)
	if !ok {
		return subject.OfPlace(scope.NameOf(record))
	}
	if key, ok := strings.CutPrefix(string(name), secret.TransitPrefix); ok {
		return subject.New(subject.TransitKey, key)
	}
	if key, ok := strings.CutPrefix(string(name), secret.DatabasePrefix); ok {
		return subject.New(subject.Database, key)
	}
	return subject.New(subject.Secret, string(name))
}

// ShowToScope lets a scoped admin see the finding that was just added. It is for a check that has applied the caller's
// scopes itself, for example to count the findings that it does not list.
func ShowToScope(x *checkup.Report) {
	if x.Omitted == 0 {
		f := x.Findings[len(x.Findings)-1]
		f.Subject = subject.Of(f)
	}
}

// SetCause links the finding that was just added to others, unless the report had no room for it. See package cause.
func SetCause(x *checkup.Report, kind, key string) {
	if x.Omitted == 0 {
		x.Findings[len(x.Findings)-1].Cause = &adminv1.Finding_Cause{Kind: kind, Key: key}
	}
}
