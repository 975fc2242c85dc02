// Package txn collects writes to the replicated state, so that the store applies all of them or none.
//
// A write whose context has a Txn is checked as usual and added to it. It changes nothing yet, and returns a zero
// record. The Txn travels in the context for the same reason as preconditions do: it applies to any write.
package txn

import (
	"context"
	"encoding/json"
	"errors"
)

// The limits of one transaction. Members apply nothing else meanwhile.
const (
	MaxSteps = 100_000
	MaxBytes = 96 << 20
)

// Txn is a transaction that is being put together. It is for one goroutine.
type Txn struct {
	// Since is the revision of the state on which the steps were planned. Any later transaction is a conflict, so
	// transactions are serializable among themselves.
	Since uint64
	Steps []json.RawMessage // package store encodes them
}

// Result is the outcome of a transaction. It is part of a replicated command's result, so its fields never change.
type Result struct {
	Revision uint64    `json:"revision,omitempty"` // 0: nothing was changed
	Conflict string    `json:"conflict,omitempty"` // what has changed since the steps were planned
	Refusals []Refusal `json:"refusals,omitempty"` // the first ones
}

// Refusal says why the state does not accept a step.
type Refusal struct {
	Step   int    `json:"step"` // an index of Txn.Steps
	Reason string `json:"reason"`
}

type contextKey struct{}

// With returns a context whose writes are added to t.
func With(ctx context.Context, t *Txn) context.Context {
	return context.WithValue(ctx, contextKey{}, t)
}

// From returns the context's transaction, or nil.
func From(ctx context.Context) *Txn {
	t, _ := ctx.Value(contextKey{}).(*Txn)
	return t
}

// ErrTried is the result of a write in a trial that the state would have accepted. It is an error so that the writer
// stops there, and neither logs the change nor builds on it.
var ErrTried = errors.New("the change was only tried")

// ErrInterrupted is the result of a large trial that had to give way to writes too often.
var ErrInterrupted = errors.New("other changes kept interrupting the trial")

type trialKey struct{}

// Trial returns a context whose writes run on this member's state and are rolled back. Each returns the error that it
// would get, or ErrTried.
func Trial(ctx context.Context) context.Context { return context.WithValue(ctx, trialKey{}, true) }

// InTrial reports whether the context's writes are only tried.
func InTrial(ctx context.Context) bool { return ctx.Value(trialKey{}) != nil }
