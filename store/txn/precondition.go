package txn

import "context"

// This file makes a write to the replicated state depend on the revisions of some records. The store checks
// them when it applies the write, so no other change can come between the check and the write.
//
// They travel in the context, because they apply to any write.

// The kinds of records. They are part of replicated commands, so they never change. Any other kind is named by its
// table's bucket in package store, such as providers.
const (
	Entry        = "entry"
	Intention    = "intention"
	SecretPolicy = "secret policy"
)

// Record requires that a record has a revision.
type Record struct {
	Kind     string `json:"kind"`
	Key      string `json:"key"`
	Revision uint64 `json:"revision"` // 0: there is no such record
}

type preconditionsKey struct{}

// Require returns a context in which every write requires the records. Such writes need level 4.
func Require(ctx context.Context, records []Record) context.Context {
	return context.WithValue(ctx, preconditionsKey{}, records)
}

// Required returns the records that a write in this context requires.
func Required(ctx context.Context) []Record {
	records, _ := ctx.Value(preconditionsKey{}).([]Record)
	return records
}
