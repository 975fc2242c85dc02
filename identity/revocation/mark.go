package revocation

import (
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// MaxMark leaves room to count on within the 63 bits that verifiers read.
const MaxMark Mark = 1 << 62

// SequenceAt returns a bundle sequence above all that were published before t: the Unix time in microseconds.
func SequenceAt(t time.Time) uint64 { return uint64(max(t.UnixMicro(), 0)) }

// MarkOfSequence returns the mark of the time that a sequence stands for. Its seconds are shifted by 20 bits, as in
// the marks that are stored and issued. Plain microseconds would be 5 % lower, so those would outrank new revocations.
func MarkOfSequence(sequence uint64) Mark {
	const perSecond = uint64(time.Second / time.Microsecond)
	sequence = min(sequence, uint64(MaxMark))
	return Mark((sequence/perSecond)<<20 | sequence%perSecond)
}

// FloorID is the key of a deleted record that never expires. At level 5, marks were log indexes, and this record's
// revision took the index's place after a rollback of all members. Old logs and states still have it.
const FloorID = "spiffe://countersign.invalid/" + identity.ReservedPath + "/floor"

// MarkFor returns the mark of a new SVID. It refuses an ID that is blocked. The block and the mark come from one set,
// so that no SVID has the mark of a revocation whose block was not seen.
func (s *Set) MarkFor(id spiffeid.ID, now time.Time) (Mark, error) {
	if r := s.Blocks(id, now); r != nil {
		return 0, r.BlockError(id)
	}
	return s.Floor(), nil
}

// WithFloor returns the set of a state whose present mark is floor. The floor neither travels nor is saved.
func (s *Set) WithFloor(floor Mark) *Set {
	if floor == 0 {
		return s
	}
	var next Set
	if s != nil {
		next = *s
	}
	next.floor = floor
	return &next
}

// Floor returns the state's present mark. Every later revocation has a higher one.
func (s *Set) Floor() Mark {
	if s == nil {
		return 0
	}
	return s.floor
}

// Highest returns the highest mark of any record.
func (s *Set) Highest() (mark Mark) {
	for r := range s.All() {
		mark = max(mark, r.Revision)
	}
	return mark
}

// MarkAt returns the mark for what was decided at a log index: only the changes after that index cover it.
func (s *Set) MarkAt(index uint64) Mark {
	mark := s.Floor()
	for r := range s.All() {
		if r.ID != FloorID && r.LogIndex() > index {
			mark = min(mark, r.Revision-1)
		}
	}
	return mark
}
