// Package delta carries revocations over a stream: from a member to an agent, and from an agent to a proxy. The sender
// compares its set with the one that it sent last, and the receiver merges what arrives. Nothing is taken back by being
// left out, so neither side needs a log, and a lagging or restored sender does no harm.
package delta

import (
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity/revocation"
)

const (
	partBytes = 64 << 10
	// maxBytes bounds the parts of one delta. It has room for the most records with the longest IDs.
	maxBytes = 256 << 20
	// MaxOldProxies is how many proxies that take no revocations an agent names.
	MaxOldProxies = 64
)

// Sender is the sending end of one stream. The zero value is for a receiver that has nothing.
type Sender struct {
	Digests []uint64 // of what the receiver had when the stream began

	begun bool
	sent  *revocation.Set
}

// Send passes to send what the receiver lacks of the set, in at least one part. now is a member's time.
func (s *Sender) Send(set *revocation.Set, now time.Time, send func(*meshv1.Revocations) error) error {
	var records []*revocation.Record
	if s.begun {
		records = set.Since(s.sent)
	} else {
		records = set.Missing(s.Digests)
	}
	whole := !s.begun && len(s.Digests) == 0
	s.Digests, s.begun, s.sent = nil, true, set
	m, size := &meshv1.Revocations{}, 0
	for _, r := range records {
		if size >= partBytes {
			m.More = true
			if err := send(m); err != nil {
				return err
			}
			m, size = &meshv1.Revocations{}, 0
		}
		w := toWire(r)
		m.Records, size = append(m.Records, w), size+proto.Size(w)
	}
	m.Whole, m.Time = whole, api.TimeToWire(now)
	return send(m)
}

func toWire(r *revocation.Record) *meshv1.Revocation {
	w := &meshv1.Revocation{
		Holders: r.Holders, Before: api.TimeToWire(r.Before), BlockUntil: api.TimeToWire(r.BlockUntil),
		ExpiresAt: api.TimeToWire(r.ExpiresAt), Deleted: r.Deleted, Revision: uint64(r.Revision),
		Cluster: uint64(r.Cluster), At: api.TimeToWire(r.At),
	}
	if up := r.Upstream; up != nil {
		w.Upstream = &meshv1.Revocation_Upstream{
			Revision: uint64(up.Revision), Threshold: uint64(up.Threshold), Holders: up.Holders,
			Spares: uint64(up.Spares),
		}
	}
	if r.Serial.IsZero() {
		w.Id = r.ID
	} else {
		w.Serial = r.Serial[:]
	}
	return w
}

func fromWire(w *meshv1.Revocation) (revocation.Record, error) {
	r := revocation.Record{
		ID: w.GetId(), Holders: w.GetHolders(), Before: api.TimeFromWire(w.GetBefore()),
		BlockUntil: api.TimeFromWire(w.GetBlockUntil()), ExpiresAt: api.TimeFromWire(w.GetExpiresAt()),
		Deleted: w.GetDeleted(), Revision: revocation.Mark(w.GetRevision()),
		Cluster: revocation.Cluster(w.GetCluster()), At: api.TimeFromWire(w.GetAt()),
	}
	if up := w.GetUpstream(); up != nil {
		r.Upstream = &revocation.Upstream{
			Revision: revocation.Mark(up.Revision), Threshold: revocation.Mark(up.Threshold), Holders: up.Holders,
			Spares: revocation.Cluster(up.Spares),
		}
	}
	if n := len(w.GetSerial()); n != 0 && n != len(r.Serial) {
		return r, fmt.Errorf("a revocation from the member is malformed (its serial number has %d bytes, expected "+
			"%d). This is probably a bug in Countersign",
			n, len(r.Serial))
	}
	copy(r.Serial[:], w.GetSerial())
	return r, r.Check()
}

// Receiver joins the parts that arrive on one stream.
type Receiver struct {
	records []revocation.Record
	bytes   int
}

// Delta is a complete delta. The proto file describes its fields.
type Delta struct {
	Whole, Anew bool
	Time        time.Time // no later than the receiver's own clock
	records     []revocation.Record
}

// Add returns a delta once its last part has come. After an error the stream must end.
func (r *Receiver) Add(part *meshv1.Revocations, now time.Time) (*Delta, error) {
	if r.bytes += proto.Size(part); r.bytes > maxBytes {
		return nil, errors.New("the revocation list is too large")
	}
	for _, w := range part.GetRecords() {
		record, err := fromWire(w)
		if err != nil {
			return nil, fmt.Errorf("reading a revocation: %w", err)
		}
		r.records = append(r.records, record)
	}
	if part.GetMore() {
		return nil, nil
	}
	d := &Delta{Whole: part.Whole, Anew: part.Anew, Time: api.TimeFromWire(part.Time), records: r.records}
	if now.Before(d.Time) { // a record is not sent again, so one wrong clock must not end it
		d.Time = now.Round(0)
	}
	*r = Receiver{}
	return d, nil
}

// Apply returns the set after the delta, or the set itself if nothing changes.
func (d *Delta) Apply(set *revocation.Set) *revocation.Set {
	return set.With(d.records...).Unexpired(d.Time)
}
