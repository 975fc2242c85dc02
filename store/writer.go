package store

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/store/txn"
)

// Log replicates commands. Propose returns the command's result from ApplyBatch once this member has applied it too, so
// a following read sees the write. After an error the command may or may not have been applied, unless the error says
// otherwise.
type Log interface {
	Propose(ctx context.Context, cmd []byte) ([]byte, error)
}

// Writer changes the state through the log. Its methods check their input, wait for the command to be applied, and
// wrap an identity sentinel in their errors; a log that cannot be reached is identity.ErrUnavailable, and the cause is
// wrapped as well.
type Writer struct {
	store *Store
	log   Log
}

// nothing is the result of a command that answers with success alone.
type nothing struct{}

// maxNameBytes bounds the IDs that are one path segment.
const maxNameBytes = 128

// Writer makes a Writer that proposes to the log.
func (s *Store) Writer(log Log) *Writer { return &Writer{store: s, log: log} }

// propose answers with the command's result, decoded to T.
func propose[T any](ctx context.Context, w *Writer, typ string, now time.Time, data any) (T, error) {
	var out T
	// A member that does not know the command would stop at it, so it must not reach the log.
	h, _ := handlerOf(typ)
	if err := w.needLevel(h.level, typ); err != nil {
		return out, err
	}

	if t := txn.From(ctx); t != nil {
		return out, addStep(t, w.conditionsOf(ctx, typ), now, data)
	}
	cmd, err := w.encode(ctx, typ, now, data)
	if err != nil {
		return out, err
	}
	if txn.InTrial(ctx) {
		return out, w.store.try(cmd)
	}
	raw, err := w.log.Propose(ctx, cmd)
	if err != nil {
		if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
			return out, fmt.Errorf("replicating the change (%s): %w", typ, err)
		}
		if errors.Is(err, raft.ErrRefused) { // the leader runs an older version: see Check
			return out, fmt.Errorf("%w: replicating the change (%s): %w", identity.ErrPrecondition, typ, err)
		}
		return out, fmt.Errorf("%w: replicating the change (%s): %w", identity.ErrUnavailable, typ, err)
	}
	if _, none := any(out).(nothing); none {
		return out, decodeResult(raw, nil)
	}
	err = decodeResult(raw, &out)
	return out, err
}

func (w *Writer) do(ctx context.Context, typ string, now time.Time, data any) error {
	_, err := propose[nothing](ctx, w, typ, now, data)
	return err
}

func checkName(what, s string) error {
	if len(s) > maxNameBytes {
		return fmt.Errorf("%w: the %s is too long (%d bytes, the limit is %d)",
			identity.ErrInvalid, what, len(s), maxNameBytes)
	}
	if err := spiffeid.ValidatePathSegment(s); err != nil {
		return fmt.Errorf("%w: %s %q must consist of letters, digits, dots, hyphens and underscores",
			identity.ErrInvalid, what, s)
	}
	return nil
}

func (w *Writer) needLevel(level uint32, what string) error {
	return needLevel(w.store.Level(), level, what)
}
