// Package orphaned notes which records a change takes from their teams. Such a record looks like one that an operator
// without a scope has made, so the state must remember it.
//
// The notes travel in the context, as preconditions do, and the store writes them together with the change.
package orphaned

import "context"

// Note says that a record has left its scopes for none. It lasts until the record is deleted, and means nothing while
// a scope manages the record again. It is stored, and is part of replicated commands.
type Note struct {
	Record   string   `json:"record"` // see scope.NameOf
	Scopes   []string `json:"scopes"`
	Revision uint64   `json:"revision,omitempty"` // of the change; the store sets it
}

type contextKey struct{}

// With returns a context whose write also stores the notes. Below level 6 the store drops them.
func With(ctx context.Context, notes []Note) context.Context {
	if len(notes) == 0 {
		return ctx
	}
	return context.WithValue(ctx, contextKey{}, notes)
}

// From returns the notes of a write in this context.
func From(ctx context.Context) []Note {
	notes, _ := ctx.Value(contextKey{}).([]Note)
	return notes
}
