package revocation

import (
	"context"
	"time"
)

// Level is the cluster's level from which on there are revocations.
const Level = 5

// History is what [BeginHistory] writes to.
type History interface {
	Revoke(context.Context, Record) (Record, error)
	RaiseSequence(ctx context.Context, to uint64) error
}

// SequenceAt returns a bundle sequence above all that were published before t: the Unix time in microseconds.
func SequenceAt(t time.Time) uint64 { return uint64(max(t.UnixMicro(), 0)) }

// BeginHistory puts the marks of revocations and the bundle's sequence above those of a history that is lost. It
// returns the new sequence, which is at least the given one. The sequence rises last, because after that no agent
// reports a rollback again.
func BeginHistory(ctx context.Context, h History, level uint32, now time.Time, sequence uint64) (uint64, error) {
	if level >= Level {
		if _, err := h.Revoke(ctx, NewFloor(now)); err != nil {
			return 0, err
		}
		sequence = max(sequence, SequenceAt(now))
	}
	return sequence, h.RaiseSequence(ctx, sequence)
}
