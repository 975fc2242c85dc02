package revocation

import (
	"cmp"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// A downstream cluster adopts its upstream's records. Each gets a key of its own, so it never replaces or lifts a
// record of the cluster itself. That key is an ID which no SVID has, so without Upstream the record covers nothing.
const (
	adoptedPath   = "/" + identity.ReservedPath + "/upstream/"
	adoptedID     = adoptedPath + "id"
	adoptedSerial = adoptedPath + "serial/"
)

// Upstream is what an adopted record has beside the others. Its Cluster is the upstream, and its Revision a mark of the
// adopting cluster.
type Upstream struct {
	Revision  Mark     `json:"revision"`            // of the upstream's record
	Threshold Mark     `json:"threshold,omitempty"` // its last Revision that was no deletion
	Holders   []uint32 `json:"holders,omitempty"`
	// Spares is the adopting cluster if the ID is an admin's there. The record then leaves that cluster's SVIDs alone.
	Spares Cluster `json:"spares,omitempty,string"`
	// Since is the result of AdoptedAt, if a change of Spares has raised the record's Revision. Only members have it.
	Since Mark `json:"since,omitempty"`
}

// Adopt returns the record under which a downstream cluster keeps r, unless r does not concern that cluster.
func Adopt(td spiffeid.TrustDomain, upstream Cluster, r *Record) (_ Record, ok bool) {
	out := Record{
		Before: r.Before, BlockUntil: r.BlockUntil, ExpiresAt: r.ExpiresAt, Deleted: r.Deleted, Cluster: upstream,
		At: r.At, Upstream: &Upstream{Revision: r.Revision, Holders: r.Holders},
	}
	if !r.Serial.IsZero() {
		out.ID, out.Before = td.IDString()+adoptedSerial+r.Serial.String(), r.ExpiresAt
		return out, true
	}
	id, _ := spiffeid.FromString(r.ID)
	out.ID = td.IDString() + adoptedID + id.Path()
	return out, id.MemberOf(td) && r.travels() && !r.HasAdoptedKey()
}

// HasAdoptedKey is also true for an adopted record that was stored without Upstream.
func (r *Record) HasAdoptedKey() bool {
	id, _ := spiffeid.FromString(r.ID)
	return strings.HasPrefix(id.Path(), adoptedPath)
}

// AdoptedKey returns the key under which the upstream's record with this key is kept.
func AdoptedKey(td spiffeid.TrustDomain, key string) string {
	if path, ok := strings.CutPrefix(key, td.IDString()); ok {
		return td.IDString() + adoptedID + path
	}
	return td.IDString() + adoptedSerial + key
}

// Subject returns an adopted record with the ID or serial number that it has at the upstream, and any other as it is.
func (r *Record) Subject() *Record {
	if r.Upstream == nil {
		return r
	}
	out := *r
	id, _ := spiffeid.FromString(r.ID)
	if text, ok := strings.CutPrefix(id.Path(), adoptedSerial); ok {
		out.ID = ""
		out.Serial, _ = ParseSerial(text) // Adopt has written it
	} else {
		out.ID = id.TrustDomain().IDString() + strings.TrimPrefix(id.Path(), adoptedID)
	}
	return &out
}

// Supersedes reports whether an adopted record is later than the stored one with its key, which may be nil.
func (r *Record) Supersedes(old *Record) bool {
	if old == nil || old.Upstream == nil || old.Cluster != r.Cluster {
		return true
	}
	if old.Upstream.Revision == r.Upstream.Revision {
		return old.Deleted && !r.Deleted // this cluster has deleted it while it was detached
	}
	return old.Upstream.Revision < r.Upstream.Revision
}

// LacksAdopted reports whether an adopted record supersedes what the set has.
func (s *Set) LacksAdopted(r *Record) bool { return r.Supersedes(s.get(r)) }

// AdoptedAt returns the adopting cluster's mark at the arrival of an adopted record.
func (r *Record) AdoptedAt() Mark { return cmp.Or(r.Upstream.Since, r.Revision) }

func (r *Record) holders() []uint32 {
	if r.Upstream != nil {
		return r.Upstream.Holders
	}
	return r.Holders
}

// adoptedAt finds nothing for an agent, a member or a person: those belong to one cluster, even if their IDs recur.
func (s *Set) adoptedAt(id spiffeid.ID, kind, name string) *Record {
	if s == nil || s.adopted == 0 || strings.HasPrefix(id.Path(), "/"+identity.ReservedPath+"/") {
		return nil
	}
	if r := s.byID(id.TrustDomain().IDString() + kind + name); r != nil && r.Upstream != nil {
		return r
	}
	return nil
}

// Adopted returns the upstream's record of a workload's ID, which may be a deleted one, or nil.
func (s *Set) Adopted(id spiffeid.ID) *Record { return s.adoptedAt(id, adoptedID, id.Path()) }

// CoversByUpstream is the part of Covers that goes by the IDs and serial numbers that the upstream has revoked.
func (s *Set) CoversByUpstream(v *SVID, now time.Time) *Record {
	if s == nil || s.adopted == 0 {
		return nil
	}
	if r := s.adoptedAt(v.ID, adoptedSerial, v.Serial.String()); r != nil && !r.Deleted {
		return r
	}
	r := s.Adopted(v.ID)
	if r == nil || !r.follows(v, now) {
		return nil
	}
	if spared := r.Upstream.Spares; spared != 0 && (v.Own || v.Stamp.Cluster == spared) {
		return nil
	}
	return r
}

// Repeated returns the upstream's record that the cluster's own record of an ID repeats, or nil. That is one which has
// been in force since own was made.
func (s *Set) Repeated(own *Record, id spiffeid.ID) *Record {
	r := s.Adopted(id)
	if r == nil || r.Upstream.Threshold == 0 || (r.Deleted && r.Revision < own.Revision) {
		return nil
	}
	return r
}

// replacedElsewhere reports whether another cluster has issued the SVID after the revocation that own repeats. That
// cluster does not hear of own, so it would not replace the SVID a second time.
func (s *Set) replacedElsewhere(own *Record, v *SVID, now time.Time) bool {
	r := s.Repeated(own, v.ID)
	return r != nil && v.Stamp.Cluster != own.Cluster && v.markOf(r.Cluster) >= r.threshold() && !own.blocksAt(now)
}
