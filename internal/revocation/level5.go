package revocation

import (
	"context"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/state/featurelevel"
)

// This file serves clusters below level 6, which have no epochs. Their marks are log indexes until a floor is stored.

// History is what [BeginHistory] writes to.
type History interface {
	Revoke(context.Context, Record) (Record, error)
	RaiseSequence(ctx context.Context, to uint64) error
}

// BeginHistory puts the marks of revocations and the bundle's sequence above those of a history that is lost. It
// returns the new sequence, which is at least the given one. The sequence rises last, because after that no agent
// reports a rollback again.
func BeginHistory(ctx context.Context, h History, level uint32, now time.Time, sequence uint64) (uint64, error) {
	if level >= featurelevel.Revocations {
		if _, err := h.Revoke(ctx, NewFloor(now)); err != nil {
			return 0, err
		}
		sequence = max(sequence, SequenceAt(now))
	}
	return sequence, h.RaiseSequence(ctx, sequence)
}

// FloorID is the key of a deleted record that never expires. A rollback of all members takes the log index back below
// marks and revisions that are still in use. From then on this record's revision takes the index's place, and the store
// raises it with each change of a revocation.
const FloorID = "spiffe://countersign.invalid/" + identity.ReservedPath + "/floor"

// NewFloor returns the record for a rollback that is noticed at now. Its revision is the one that a restore would have:
// above all earlier ones, and below that of a later restore.
func NewFloor(now time.Time) Record {
	return Record{
		ID: FloorID, Deleted: true, Revision: Mark(max(now.Unix(), 0)) << 20, Before: now.UTC(),
		ExpiresAt: time.Date(2200, 1, 1, 0, 0, 0, 0, time.UTC),
	}
}

// FloorAfter returns the floor that must be stored before r, if any. A member that started or went on at resumed may
// have been put back to a snapshot without anybody noticing, and the marks of the lost history would escape r.
func (s *Set) FloorAfter(resumed time.Time, r *Record) (floor Record, due bool) {
	if !r.Serial.IsZero() || r.ID == FloorID || s.Floor() >= NewFloor(resumed).Revision {
		return Record{}, false
	}
	return RoutineFloor(r.CreatedAt), true
}

// RoutineFloor is NewFloor after a restart or a pause, when no loss is known.
func RoutineFloor(now time.Time) Record {
	floor := NewFloor(now)
	floor.Before = time.Unix(0, 0).UTC()
	return floor
}

// LostAt returns when a rollback was last noticed, or a time long ago.
func (s *Set) LostAt() time.Time {
	if r := s.byID(FloorID); r != nil {
		return r.Before
	}
	return time.Time{}
}

func (s *Set) floorAtLevel5() Mark {
	if r := s.byID(FloorID); r != nil {
		return r.Revision
	}
	return 0
}

// markAtLevel5 leaves out the mark of an SVID that needs none.
func (s *Set) markAtLevel5(index uint64, id spiffeid.ID, b identity.Basis, always bool) Mark {
	if floor := s.floorAtLevel5(); floor > Mark(index) { // agents may hold revocations that no member knows
		return floor
	}
	if always || s.NeedsMark(id, b) {
		return Mark(index)
	}
	return 0
}
