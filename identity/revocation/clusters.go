package revocation

import (
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
)

// The clusters of a trust domain accept each other's SVIDs, but each counts its own marks. This file decides whether an
// SVID is earlier than a record, whichever clusters they come from. docs/dev/REVOCATION.md gives the reasons.

// follows reports whether the SVID was issued without knowledge of the revocation.
func (r *Record) follows(v *SVID, now time.Time) bool {
	switch {
	case r.Deleted || !v.Issued.Before(r.Before):
		return false
	case v.Own && r.Upstream != nil:
		return v.Mark < r.AdoptedAt() && r.followsByTime(v)
	case v.Own || r.Cluster == 0 || r.Cluster == v.Stamp.Cluster:
		return v.Mark < r.threshold()
	case v.Stamp.Cluster == 0:
		// Nothing says whose mark this is. If it was signed later, this cluster may have gone back to level 5.
		return v.Mark < r.threshold() || !v.Signed.After(r.At)
	}
	return r.blocksAt(now) || (v.markOf(r.Cluster) < r.threshold() && r.followsByTime(v))
}

// followsByTime is for the SVIDs of other clusters, which may never hear of the revocation.
func (r *Record) followsByTime(v *SVID) bool {
	return r.At.IsZero() || v.Issued.Before(r.At.Add(identity.Backdate)) || v.Issued.Before(r.BlockUntil)
}

// blocksAt is the rule's only use of the verifier's time. Other clusters go on issuing during a block, and what they
// have issued with knowledge of the revocation must count when the block is over. The zero time lies within every
// block, so a caller that forgets the time denies.
func (r *Record) blocksAt(now time.Time) bool { return now.Before(r.BlockUntil) }

// threshold is the lowest mark of the record's cluster that the record spares.
func (r *Record) threshold() Mark {
	if r.Upstream != nil {
		return r.Upstream.Threshold
	}
	return r.Revision
}

// markOf returns the mark that the SVID has from a cluster, or zero.
func (v *SVID) markOf(c Cluster) Mark {
	switch c {
	case v.Stamp.Cluster:
		return v.Mark
	case v.Stamp.Upstream:
		return v.Stamp.UpstreamMark
	}
	return 0
}

// byHolder returns a record that covers the SVID by its agent, machine or kube cluster.
func (s *Set) byHolder(v *SVID, now time.Time) *Record {
	if len(s.holders) == 0 {
		return nil
	}
	tags := append(make([]uint32, 0, len(v.Stamp.Tags)+2), v.Stamp.tags()...)
	if tag, ok := holderOf(v.Basis); ok {
		tags = append(tags, tag)
	}
	if tag, ok := (origin.Origin{Basis: v.Basis}).UnwatchedCluster(); ok {
		tags = append(tags, tag)
	}
	for _, tag := range tags {
		for _, r := range s.holders[tag] {
			if r.sharesTags(v) && r.follows(v, now) {
				return r
			}
		}
	}
	return nil
}

// sharesTags reports whether the SVID may be of the record's cluster. Others have their own agents and kube clusters,
// which may have the same names.
func (r *Record) sharesTags(v *SVID) bool {
	switch {
	case !strings.HasPrefix(r.ID, v.ID.TrustDomain().IDString()+"/"):
		return false
	case v.Own:
		return r.Upstream == nil
	}
	return r.Cluster == 0 || v.Stamp.Cluster == 0 || r.Cluster == v.Stamp.Cluster
}

// NamesCluster reports whether the record has one of the fields that need level 6.
func (r *Record) NamesCluster() bool { return r.Cluster != 0 || !r.At.IsZero() || r.Upstream != nil }
