package revocation

import (
	"cmp"
	"encoding/json"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// Set holds the newest record of each key. It never changes, and neither may the records that it returns. A nil Set is
// empty. A change copies one of its shards, and shares the others with the set before.
type Set struct {
	shards  [shards]*shard
	holders map[uint32][]*Record // derived from the records with an ID as their key
	floor   Mark                 // see WithFloor
	adopted int                  // how many records are the upstream's
	people  []*Record            // those with People
}

// With returns the set after it has heard of the records, or s itself if none of them is news.
func (s *Set) With(records ...Record) *Set {
	e := edit{from: s, to: s}
	for _, r := range records {
		if e.to.IsNews(&r) {
			e.replace(e.to.get(&r), &r)
		}
	}
	return e.to
}

// IsNews reports whether the set lacks the record, or has an older one with its key. Of one revision, the older
// is that which was stored without its cluster.
func (s *Set) IsNews(r *Record) bool {
	have := s.get(r)
	if have != nil && have.Revision == r.Revision {
		return have.Cluster == 0 && r.Cluster != 0
	}
	return have == nil || have.Revision < r.Revision
}

// Unexpired returns the set without the records that have expired at now, or s itself if there are none.
func (s *Set) Unexpired(now time.Time) *Set {
	e := edit{from: s, to: s}
	for i := range shards {
		if part := s.shard(i); !now.Before(part.firstExpiry) {
			for r := range part.all {
				if !now.Before(r.ExpiresAt) {
					e.replace(r, nil)
				}
			}
		}
	}
	return e.to
}

// Len counts the records, deleted ones too.
func (s *Set) Len() (n int) {
	for i := range shards {
		n += len(s.shard(i).serials) + len(s.shard(i).ids)
	}
	return n
}

// All returns the records, deleted ones too, in no order.
func (s *Set) All() iter.Seq[*Record] {
	return func(yield func(*Record) bool) {
		for i := range shards {
			for r := range s.shard(i).all {
				if !yield(r) {
					return
				}
			}
		}
	}
}

// Covers returns a revocation that covers the SVID, or nil. Only for a person does its cost grow with the records.
// now is the verifier's time, which decides only whether a block still covers the SVIDs of other clusters.
func (s *Set) Covers(v *SVID, now time.Time) *Record {
	return cmp.Or(s.CoversDirectly(v, now), s.CoversByUpstream(v, now))
}

// CoversDirectly is Covers without CoversByUpstream. Only this cluster's records cover its credentials that way.
func (s *Set) CoversDirectly(v *SVID, now time.Time) *Record {
	if s == nil {
		return nil
	}
	// A serial number can be revoked without knowing whose it is.
	if r := s.bySerial(v.Serial); r != nil && !r.Deleted && identity.RoleOf(v.ID) != identity.RoleMember {
		return r
	}
	if r := s.byID(KeyOf(v.ID)); r != nil && r.follows(v, now) && !s.replacedElsewhere(r, v, now) {
		return r
	}
	if r := s.ofPerson(v.ID, func(r *Record) bool { return r.follows(v, now) }); r != nil {
		return r
	}
	return s.byHolder(v, now)
}

// Blocks returns the revocation that forbids new SVIDs for the ID at now, or nil.
func (s *Set) Blocks(id spiffeid.ID, now time.Time) *Record {
	if s == nil {
		return nil
	}
	if r := s.byID(KeyOf(id)); r != nil && !r.Deleted && now.Before(r.BlockUntil) {
		return r
	}
	if r := s.Adopted(id); r != nil && !r.Deleted && r.Upstream.Spares == 0 && now.Before(r.BlockUntil) {
		return r
	}
	return s.ofPerson(id, func(r *Record) bool { return !r.Deleted && now.Before(r.BlockUntil) })
}

// FileName is that of the copy which a member or an agent keeps outside the replicated state.
const FileName = "revocations.json"

const fileVersion = 1

type file struct {
	Version int      `json:"version"`
	Records []Record `json:"revocations"`
}

// Encode returns the contents of a file with the set.
func (s *Set) Encode() ([]byte, error) {
	f := file{Version: fileVersion, Records: make([]Record, 0, s.Len())}
	for r := range s.All() {
		f.Records = append(f.Records, *r)
	}
	slices.SortFunc(f.Records, func(a, b Record) int {
		if a.Serial != b.Serial {
			return slices.Compare(a.Serial[:], b.Serial[:])
		}
		return strings.Compare(a.ID, b.ID)
	})
	return json.Marshal(f)
}

// Decode undoes Encode.
func Decode(raw []byte) (*Set, error) {
	var f file
	err := json.Unmarshal(raw, &f)
	if f.Version > fileVersion {
		return nil, fmt.Errorf("the revocation file has version %d, but this release reads version %d. Upgrade to a "+
			"newer release", f.Version, fileVersion)
	}
	if err != nil {
		return nil, err
	}
	if f.Version != fileVersion {
		return nil, fmt.Errorf("%w: the revocation file has no version", identity.ErrInvalid)
	}
	for i := range f.Records {
		if err := f.Records[i].Check(); err != nil {
			return nil, err
		}
	}
	return (*Set)(nil).With(f.Records...), nil
}
