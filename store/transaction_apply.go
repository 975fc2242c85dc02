package store

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/txn"
)

// These commands have no row in handlers, because they look up that table themselves.
const (
	transaction      = "transaction"
	stageTransaction = "stage_transaction"
)

const (
	// maxParts bounds what is staged. A part is more than half full, or the next one is.
	maxParts = 2 * txn.MaxBytes / partBytes
	// The result of a transaction must fit into one message.
	maxRefusals    = 1000
	maxReasonBytes = 500
)

// step is one command of a transaction.
type step struct {
	conditionalData
	Time time.Time `json:"time,omitzero"`
}

// transactionData is a part of a transaction. S is step, or its encoding.
type transactionData[S any] struct {
	ID     string `json:"id"`
	Staged int    `json:"staged,omitempty"` // how many parts came before
	Steps  []S    `json:"steps"`
	Since  uint64 `json:"since,omitempty"` // in the last part: see txn.Txn
}

type transactionPart struct{ transactionData[step] }

// known fails unless this version understands every step.
func (d *transactionPart) known() error {
	for i := range d.Steps {
		if err := d.Steps[i].known(); err != nil {
			return fmt.Errorf("step %d: %w", i, err)
		}
	}
	return nil
}

// transactionRecord is a staged part or, under lastTransaction, the revision of the last transaction.
type transactionRecord struct {
	Key      string `json:"key"`
	Steps    []step `json:"steps,omitempty"`
	Revision uint64 `json:"revision"`
}

const lastTransaction = "last"

func partKey(id string, n int) string { return fmt.Sprintf("%s/%d", id, n) }

var transactionTable = table[transactionRecord]{
	tableInfo: tableInfo{kind: kindTransaction, bucket: "transactions", level: level4},
	key:       func(r *transactionRecord) string { return r.Key },
	sample:    `{"key":"A/0","steps":[{"if":null,"type":"delete_entry","data":{"key":"a"}}],"revision":0}`,
	revision:  func(r *transactionRecord) uint64 { return r.Revision },
}

const overtaken = "another large change was started at the same time"

// stageTransaction stores a part. Only one transaction is staged at a time: a first part removes all others.
func (a *applier) stageTransaction(d *transactionPart) (any, error) {
	r := &transactionRecord{Key: partKey(d.ID, d.Staged), Steps: d.Steps, Revision: a.index}
	if err := errors.Join(checkKey("transaction ID", r.Key), storable(r)); err != nil {
		return nil, err
	}
	switch {
	case d.Staged >= maxParts:
		return nil, fmt.Errorf("%w: the change is too large to apply at once (more than %d Raft log entries). "+
			"Split it into smaller changes", identity.ErrInvalid, maxParts)
	case d.Staged == 0:
		if err := a.dropParts(); err != nil {
			return nil, err
		}
	case !transactionTable.has(a.state, partKey(d.ID, d.Staged-1)):
		return txn.Result{Conflict: overtaken}, nil
	}
	return txn.Result{}, transactionTable.put(a, r)
}

func (a *applier) dropParts() error {
	var keys []string
	c := transactionTable.in(a.state).Cursor()
	for key, _ := c.First(); key != nil; key, _ = c.Next() {
		if string(key) != lastTransaction {
			keys = append(keys, string(key))
		}
	}
	for _, key := range keys {
		if err := transactionTable.delete(a, key); err != nil {
			return err
		}
	}
	return nil
}

// applyTransaction runs the staged steps and the command's own.
//
// A step may be refused after others have written, and bbolt has no savepoints. So the commands before this one are
// committed to the file first. Reads do not see that, and after a crash or an error the file is rebuilt anyway.
func (a *applier) applyTransaction(d *transactionPart) (any, error) {
	var steps []step
	for n := range d.Staged {
		part, err := transactionTable.get(a.state, partKey(d.ID, n))
		if err != nil || part == nil {
			return txn.Result{Conflict: overtaken}, err
		}
		steps = append(steps, part.Steps...)
	}
	if d.Staged > 0 {
		if err := a.dropParts(); err != nil {
			return nil, err
		}
	}
	if err := a.beginAnew(a.tx.Commit); err != nil {
		return nil, err
	}
	before := *a
	res, err := a.runSteps(d.Since, append(steps, d.Steps...), func() error { return nil })
	if err != nil {
		return nil, err
	}
	if res.Conflict != "" || len(res.Refusals) > 0 {
		a.undoRules()
		*a = before
		return res, a.beginAnew(a.tx.Rollback)
	}
	a.undo, a.providersBegun = nil, 0
	return txn.Result{Revision: a.index},
		transactionTable.put(a, &transactionRecord{Key: lastTransaction, Revision: a.index})
}

// beginAnew ends the file's transaction in the given way, and begins another.
func (a *applier) beginAnew(end func() error) error {
	db := a.tx.DB()
	if err := end(); err != nil {
		return fmt.Errorf("closing a transaction on the state file: %w", err)
	}
	tx, err := db.Begin(true)
	if err != nil {
		return fmt.Errorf("beginning a transaction: %w", err)
	}
	a.tx = tx
	return nil
}

// runSteps goes on after a refused step, so that the caller learns of all. The caller then rolls back.
// An error from interrupt ends the run between two steps.
func (a *applier) runSteps(since uint64, steps []step, interrupt func() error) (res txn.Result, _ error) {
	last, err := transactionTable.get(a.state, lastTransaction)
	if err != nil || last != nil && last.Revision > since {
		return txn.Result{Conflict: "another apply ran at the same time"}, err
	}
	for i := range steps {
		if err := interrupt(); err != nil {
			return res, err
		}
		if r, err := a.firstChanged(steps[i].If); err != nil {
			return res, err
		} else if r != nil {
			return txn.Result{Conflict: fmt.Sprintf("somebody changed %s %.200s meanwhile", r.Kind, r.Key)}, nil
		}
	}
	a.undo = []func(){}
	for i, s := range steps {
		if err := interrupt(); err != nil {
			return res, err
		}
		h, ok := handlerOf(s.Type)
		if !ok || nests(s.Type) {
			return res, fmt.Errorf("the command %q is not allowed in a transaction", s.Type)
		}
		a.now = s.Time.UTC()
		if _, err = a.applyInner(h, &s.conditionalData); err == nil {
			continue
		}
		if _, refused := refusal(err); !refused {
			return res, fmt.Errorf("step %d: %v", i, err) // without its sentinel, because steps have written
		}
		if len(res.Refusals) < maxRefusals {
			res.Refusals = append(res.Refusals, txn.Refusal{Step: i, Reason: fmt.Sprintf("%.*s", maxReasonBytes, err)})
		}
	}
	return res, nil
}

// nests reports whether a command holds others. No command may hold such a one.
func nests(typ string) bool {
	return typ == conditional || typ == transaction || typ == stageTransaction
}

// onRollback notes how to undo a change of applier.rules, if a transaction is under way.
func (a *applier) onRollback(undo func()) {
	if a.undo != nil {
		a.undo = append(a.undo, undo)
	}
}

func (a *applier) undoRules() {
	for _, undo := range slices.Backward(a.undo) {
		undo()
	}
	a.undo = nil
}
