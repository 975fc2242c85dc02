package store

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/orphaned"
	"countersign.io/countersign/store/txn"
)

// conditionalData is a command that applies only while some records have the given revisions.
type conditionalData struct {
	If   []txn.Record    `json:"if"`
	Type string          `json:"type"`
	Data json.RawMessage `json:"data"`
	// Strands is stored if the command succeeds. It needs level 6.
	Strands []orphaned.Note `json:"strands,omitempty"`
}

// conditional wraps another command. It has no row in handlers, because it looks up that table itself.
const conditional = "conditional"

// conditionsOf returns a command with the context's preconditions and notes, and without its data.
func (w *Writer) conditionsOf(ctx context.Context, typ string) conditionalData {
	return conditionalData{If: txn.Required(ctx), Type: typ, Strands: orphaned.From(ctx)}
}

// encode encodes a command together with the context's preconditions and notes.
func (w *Writer) encode(ctx context.Context, typ string, now time.Time, data any) ([]byte, error) {
	d := w.conditionsOf(ctx, typ)
	if len(d.If) == 0 && len(d.Strands) == 0 {
		return encodeCommand(typ, now, data)
	}
	raw, err := json.Marshal(data)
	if err != nil {
		return nil, fmt.Errorf("%w: encoding %s: %v", identity.ErrInvalid, typ, err)
	}
	d.Data = raw
	return encodeCommand(conditional, now, d)
}

// known fails unless this version understands both the conditions and the inner command.
func (d *conditionalData) known() error {
	for _, r := range d.If {
		if conditionTable(r.Kind) == nil {
			return fmt.Errorf("the change depends on a record of kind %q, which this release does not support", r.Kind)
		}
	}
	h, ok := handlerOf(d.Type)
	if !ok || nests(d.Type) {
		return fmt.Errorf("command %q", d.Type)
	}
	return h.check(command{Type: d.Type, Data: d.Data})
}

func (a *applier) applyConditional(d *conditionalData) (any, error) {
	if r, err := a.firstChanged(d.If); err != nil {
		return nil, err
	} else if r != nil {
		return nil, fmt.Errorf("%w: somebody changed %s %s at the same time, so your change was not made. Try again",
			identity.ErrPrecondition, r.Kind, r.Key)
	}
	h, _ := handlerOf(d.Type) // known has found it
	return a.applyInner(h, d)
}

// applyInner runs the command of d, whose conditions hold.
func (a *applier) applyInner(h handler, d *conditionalData) (any, error) {
	if len(d.Strands) > 0 {
		if err := needLevel(a.level, level6, "tracking an orphaned record"); err != nil {
			return nil, err
		}
	}
	result, err := h.apply(a, command{Type: d.Type, Time: a.now, Data: d.Data})
	if err != nil {
		return nil, err
	}
	return result, a.noteStranded(d.Strands)
}

// firstChanged returns the first condition that does not hold, or nil.
func (a *applier) firstChanged(conditions []txn.Record) (*txn.Record, error) {
	for i, r := range conditions {
		tb := conditionTable(r.Kind)
		if tb == nil {
			return nil, fmt.Errorf("the change depends on a record of kind %q, which this release does not support",
				r.Kind)
		}
		if revision, err := tb.storedRevision(a.state, r.Key); err != nil || revision != r.Revision {
			return &conditions[i], err
		}
	}
	return nil, nil
}

// conditionTable returns the table that a precondition names, or nil.
func conditionTable(kind string) anyTable {
	switch kind {
	case txn.Entry:
		return &entryTable
	case txn.Intention:
		return &intentionTable
	case txn.SecretPolicy:
		return &policyTable
	}
	for _, tb := range tables {
		if tb.info().bucket == kind {
			return tb
		}
	}
	return nil
}

// storedRevision returns 0 for a record that does not exist.
func (tb *table[T]) storedRevision(t state, key string) (uint64, error) {
	record, err := tb.get(t, key)
	if err != nil || record == nil {
		return 0, err
	}
	return tb.revisionOf(record), nil
}
