package revocation

import (
	"errors"
	"fmt"
	"path"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// clockRoom allows for the difference of two members' clocks.
const clockRoom = 2 * time.Minute

// AskClocksFor is how long the maker of a record waits for the time of the other members.
const AskClocksFor = 500 * time.Millisecond

// MissedUntil returns until when a member may issue although it has missed a change that is made at now.
func MissedUntil(now time.Time, maxStaleness time.Duration) time.Time {
	return now.Add(maxStaleness + clockRoom)
}

// Earlier returns the record that covers the earlier SVIDs of an ID, and blocks it for a while unless that is zero.
func Earlier(id spiffeid.ID, now time.Time, maxStaleness, block time.Duration) Record {
	now = now.UTC().Truncate(time.Second)
	r := Record{ID: id.String(), CreatedAt: now, Before: MissedUntil(now, maxStaleness)}
	// Nothing tells whether a workload's ID belonged to an ACME account that was deleted a moment ago.
	life := max(identity.MaxX509TTL, identity.MaxJWTTL)
	if !strings.HasPrefix(id.Path(), "/"+identity.ReservedPath+"/") {
		life = identity.MaxACMETTL
	}
	if block > 0 {
		r.BlockUntil = now.Add(block)
	}
	r.ExpiresAt = r.Before.Add(life + Leeway)
	if r.BlockUntil.After(r.ExpiresAt) {
		r.ExpiresAt = r.BlockUntil
	}
	return r
}

const personPath = "/" + identity.ReservedPath + "/person/"

// PersonID returns the ID of the record that covers a person's sessions: at every provider, and in any case of the
// name. No SVID has that ID.
func PersonID(td spiffeid.TrustDomain, name string) (spiffeid.ID, error) {
	session, err := identity.PersonID(td, "any", name, "")
	if err != nil {
		return session, fmt.Errorf("%w: person %.100q: %v", identity.ErrInvalid, name, err)
	}
	return spiffeid.FromString(KeyOf(session))
}

// KeyOf returns the key of the record that covers the earlier SVIDs with this ID.
func KeyOf(id spiffeid.ID) string {
	if !identity.IsPerson(id) || strings.Count(id.Path(), "/") <= strings.Count(personPath, "/") {
		return id.String()
	}
	return id.TrustDomain().IDString() + personPath + strings.ToLower(path.Base(path.Dir(id.Path())))
}

// ErrRevoked is in the chain of a member's refusal of a revoked SVID.
var ErrRevoked = errors.New("was revoked")

// BlockError refuses a new SVID. The record's reason is for admins, and is left out.
func (r *Record) BlockError(id spiffeid.ID) error {
	return fmt.Errorf("%w: %s is revoked, and gets no new SVID until %s: an operator can end that with "+
		"countersign revocation create --block 0", identity.ErrDenied, id, r.BlockUntil.UTC().Format(time.RFC3339))
}

// State is a member's replicated state.
type State interface {
	Revision() uint64
	Revocations() *Set
}

// MarkFor returns the mark that a new SVID needs, or zero. It refuses an ID that is blocked. always asks for a mark even
// if no revocation in the state concerns the SVID.
func MarkFor(state State, id spiffeid.ID, b identity.Basis, now time.Time, always bool) (Mark, error) {
	// The revision comes first, so that no SVID has the mark of a revocation whose block was not seen.
	revision := Mark(state.Revision())
	set := state.Revocations()
	if r := set.Blocks(id, now); r != nil {
		return 0, r.BlockError(id)
	}
	if floor := set.Floor(); floor > revision { // agents may hold revocations that no member knows
		return floor, nil
	}
	if always || set.NeedsMark(id, b) {
		return revision, nil
	}
	return 0, nil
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
	if !r.Serial.IsZero() || r.ID == FloorID || r.CreatedAt.Sub(resumed) > identity.MaxACMETTL ||
		s.Floor() >= NewFloor(resumed).Revision {
		return Record{}, false
	}
	floor = NewFloor(r.CreatedAt)
	floor.Before = time.Unix(0, 0).UTC() // no loss is known
	return floor, true
}

// LostAt returns when a rollback was last noticed, or a time long ago.
func (s *Set) LostAt() time.Time {
	if r := s.byID(FloorID); r != nil {
		return r.Before
	}
	return time.Time{}
}

// Floor returns the revision of the record FloorID, or zero.
func (s *Set) Floor() Mark {
	if r := s.byID(FloorID); r != nil {
		return r.Revision
	}
	return 0
}

// MarkAt returns the mark for what was decided at a log index: only the changes after that index cover it.
func (s *Set) MarkAt(index uint64) Mark {
	mark := s.Floor()
	if mark <= Mark(index) {
		return Mark(index)
	}
	for r := range s.All() {
		if r.Index > index {
			mark = min(mark, r.Revision-1)
		}
	}
	return mark
}
