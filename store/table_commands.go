package store

import (
	"context"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

// The commands that a declaration provides are named by one of these and table.name.
const (
	putPrefix    = "put_"
	deletePrefix = "delete_"
	resealPrefix = "reseal_"
)

// handler returns the handler of a command that the declaration provides.
func (tb *table[T]) handler(typ string) (handler, bool) {
	switch {
	case tb.stamp != nil && typ == putPrefix+tb.name:
		return handle(tb.level, tb.applyPut), true
	case tb.stamp != nil && typ == deletePrefix+tb.name:
		return handle(tb.level, tb.applyDelete), true
	case len(tb.sealed) > 0 && typ == resealPrefix+tb.name:
		return handle(max(tb.level, tb.sealedLevel), tb.applyReseal), true
	}
	return handler{}, false
}

type putData[T any] struct {
	Record     T      `json:"record"`
	Replace    bool   `json:"replace,omitempty"`
	IfRevision uint64 `json:"if_revision,omitempty"` // 0: any
}

// proposePut stores a record and returns it with its revision. If the key is taken, it returns ErrExists unless replace
// is set. If ifRevision is not zero, the record must exist (ErrNotFound) at that revision (ErrPrecondition).
func (tb *table[T]) proposePut(ctx context.Context, w *Writer, r T, replace bool, ifRevision uint64) (out T, _ error) {
	if err := tb.checkPut(&r, w.store.Level()); err != nil {
		return out, err
	}
	return propose[T](ctx, w, putPrefix+tb.name, time.Time{}, putData[T]{r, replace, ifRevision})
}

// proposeDelete removes a record, or returns ErrNotFound.
func (tb *table[T]) proposeDelete(ctx context.Context, w *Writer, key string) error {
	return w.do(ctx, deletePrefix+tb.name, time.Time{}, keyData{key})
}

// checkPut refuses every record that Restore would refuse.
func (tb *table[T]) checkPut(r *T, level uint32) error {
	err := checkKey(tb.name+" key", tb.key(r))
	if err == nil && tb.check != nil {
		err = tb.check(r)
	}
	switch {
	case err == nil:
		return needLevel(level, parsed[T]{tb, r}.level(), putPrefix+tb.name)
	case errors.Is(err, identity.ErrInvalid):
		return err
	}
	return fmt.Errorf("%w: %w", identity.ErrInvalid, err) // an error without a sentinel would stop the store
}

func (tb *table[T]) applyPut(a *applier, d *putData[T]) (any, error) {
	r, key := &d.Record, tb.key(&d.Record)
	if err := tb.checkPut(r, a.level); err != nil {
		return nil, err
	}
	switch old, err := tb.get(a.state, key); {
	case err != nil:
		return nil, err
	case old == nil && d.IfRevision != 0:
		return nil, tb.notFound(key)
	case old != nil && !d.Replace:
		return nil, fmt.Errorf("%w: %s %s: update it, or delete it first", identity.ErrExists, tb.name, key)
	case d.IfRevision != 0 && d.IfRevision != *tb.stamp(old):
		return nil, fmt.Errorf("%w: %s %s was changed by someone else (its revision is %d, not %d). "+
			"Review the change and try again", identity.ErrPrecondition, tb.name, key, *tb.stamp(old), d.IfRevision)
	}
	*tb.stamp(r) = a.index
	return r, tb.save(a, r)
}

func (tb *table[T]) applyDelete(a *applier, d *keyData) (any, error) {
	if !tb.has(a.state, d.Key) {
		return nil, tb.notFound(d.Key)
	}
	return nil, tb.remove(a, d.Key)
}

func (tb *table[T]) notFound(key string) error {
	return fmt.Errorf("%w: %s %s", identity.ErrNotFound, tb.name, key)
}
