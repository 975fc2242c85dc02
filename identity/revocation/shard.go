package revocation

import (
	"crypto/sha256"
	"encoding/binary"
	"hash/fnv"
	"maps"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// A Set is split into shards by key, each with a digest. Two sets are compared by those digests, so the cost of a delta
// depends on the shards that have changed. Digests travel between releases: the functions here must not change.

const shards = 256

type shard struct {
	serials     map[Serial]*Record
	ids         map[string]*Record
	digest      uint64    // the XOR of its records' digests
	firstExpiry time.Time // no record expires before it
}

func (p shard) all(yield func(*Record) bool) {
	for _, r := range p.serials {
		if !yield(r) {
			return
		}
	}
	maps.Values(p.ids)(yield)
}

func (s *Set) shard(i int) shard {
	if s == nil || s.shards[i] == nil {
		return shard{}
	}
	return *s.shards[i]
}

// shardOfSerial takes the last byte, which is random.
func shardOfSerial(serial Serial) int { return int(serial[len(serial)-1]) }

func shardOfID(id string) int {
	h := fnv.New32a()
	_, _ = h.Write([]byte(id)) // it never fails
	return int(h.Sum32() % shards)
}

func (r *Record) shard() int {
	if r.Serial.IsZero() {
		return shardOfID(r.ID)
	}
	return shardOfSerial(r.Serial)
}

func (s *Set) bySerial(serial Serial) *Record { return s.shard(shardOfSerial(serial)).serials[serial] }

func (s *Set) byID(id string) *Record { return s.shard(shardOfID(id)).ids[id] }

// get returns the set's record with the key of r, or nil.
func (s *Set) get(r *Record) *Record {
	if r.Serial.IsZero() {
		return s.byID(r.ID)
	}
	return s.bySerial(r.Serial)
}

// travels reports whether agents and proxies get the record. They accept no person's SVID, and need no names of people.
func (r *Record) travels() bool {
	if !r.Serial.IsZero() {
		return true
	}
	id, _ := spiffeid.FromString(r.ID)
	return !identity.IsPerson(id)
}

func (r *Record) digest() uint64 {
	if !r.travels() {
		return 0
	}
	sum := sha256.Sum256(binary.BigEndian.AppendUint64([]byte(r.Key()), uint64(r.Revision)))
	return binary.BigEndian.Uint64(sum[:]) * (uint64(r.Cluster) | 1) // see IsNews; no cluster is a factor of 1
}

// edit makes a set from another, and copies what it changes.
type edit struct {
	from, to   *Set
	ownHolders bool
}

// replace takes out old and puts in r, which have one key. Either may be nil.
func (e *edit) replace(old, r *Record) {
	if e.to == e.from {
		if e.to = new(Set); e.from != nil {
			*e.to = *e.from
		}
	}
	e.replacePeople(old, r)
	if old != nil {
		p := e.ownShard(old.shard())
		if p.digest ^= old.digest(); old.Serial.IsZero() {
			delete(p.ids, old.ID)
		} else {
			delete(p.serials, old.Serial)
		}
		if old.Upstream != nil {
			e.to.adopted--
		}
		for _, tag := range old.holders() {
			others := slices.DeleteFunc(slices.Clone(e.to.holders[tag]), func(o *Record) bool { return o == old })
			e.setHolders(tag, others)
		}
	}
	if r != nil {
		p := e.ownShard(r.shard())
		if p.digest ^= r.digest(); r.Serial.IsZero() {
			p.ids[r.ID] = r
		} else {
			p.serials[r.Serial] = r
		}
		p.expiresBy(r.ExpiresAt)
		if r.Upstream != nil {
			e.to.adopted++
		}
		for _, tag := range r.holders() {
			e.setHolders(tag, append(slices.Clip(e.to.holders[tag]), r))
		}
	}
}

func (p *shard) expiresBy(t time.Time) {
	if p.firstExpiry.IsZero() || t.Before(p.firstExpiry) {
		p.firstExpiry = t
	}
}

func (e *edit) ownShard(i int) *shard {
	if e.to.shards[i] == nil || e.from != nil && e.to.shards[i] == e.from.shards[i] {
		old := e.from.shard(i)
		p := &shard{serials: map[Serial]*Record{}, ids: map[string]*Record{}, digest: old.digest}
		maps.Copy(p.serials, old.serials)
		maps.Copy(p.ids, old.ids)
		for r := range old.all {
			p.expiresBy(r.ExpiresAt)
		}
		e.to.shards[i] = p
	}
	return e.to.shards[i]
}

func (e *edit) setHolders(tag uint32, records []*Record) {
	if !e.ownHolders {
		shared := e.to.holders
		e.to.holders, e.ownHolders = map[uint32][]*Record{}, true
		maps.Copy(e.to.holders, shared)
	}
	if e.to.holders[tag] = records; len(records) == 0 {
		delete(e.to.holders, tag)
	}
}

// Digests describes the set to a peer, for Missing. Those of an empty set are nil.
func (s *Set) Digests() []uint64 {
	if s.Len() == 0 {
		return nil
	}
	all := make([]uint64, shards)
	for i := range all {
		all[i] = s.shard(i).digest
	}
	return all
}

// Missing returns the records that a peer with these digests may lack. Malformed digests count as none.
func (s *Set) Missing(digests []uint64) (out []*Record) {
	for i := range shards {
		if p := s.shard(i); len(digests) != shards || digests[i] != p.digest {
			out = slices.AppendSeq(out, p.all)
		}
	}
	return slices.DeleteFunc(out, func(r *Record) bool { return !r.travels() })
}

// Since returns the records that a peer lacks which was sent the set old.
func (s *Set) Since(old *Set) (out []*Record) {
	for i := range shards {
		if p := s.shard(i); p.digest != old.shard(i).digest {
			for r := range p.all {
				if old.IsNews(r) && r.travels() {
					out = append(out, r)
				}
			}
		}
	}
	return out
}
