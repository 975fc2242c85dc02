package delta

import (
	"crypto/rand"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity/revocation"
)

var now = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

func ofID(path string, revision uint64) revocation.Record {
	return revocation.Record{
		ID: "spiffe://example.org/" + path, Before: now.Add(time.Minute), ExpiresAt: now.Add(time.Hour),
		Revision: revocation.Mark(revision), Reason: "private", By: "private",
	}
}

func many(n int) *revocation.Set {
	records := make([]revocation.Record, n)
	for i := range records {
		if records[i] = ofID(fmt.Sprint(i), 1); i%2 == 0 {
			rand.Read(records[i].Serial[:])
		}
	}
	return new(revocation.Set).With(records...)
}

// peer is both ends of a stream.
type peer struct {
	Sender
	set   *revocation.Set
	clock time.Time
}

// get passes a delta that a member sends at its time, and returns how many records and parts that took.
func (p *peer) get(t *testing.T, set *revocation.Set, at time.Time) (records, parts int) {
	t.Helper()
	var r Receiver
	err := p.Send(set, at, func(m *meshv1.Revocations) error {
		records, parts = records+len(m.Records), parts+1
		if raw, _ := proto.Marshal(m); len(raw) > 2*partBytes || strings.Contains(string(raw), "private") {
			t.Errorf("a part of %d bytes is too large, or has a private field", len(raw))
		}
		d, err := r.Add(m, p.clock)
		if d != nil {
			p.set = d.Apply(p.set)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return records, parts
}

func (p *peer) reconnect() { p.Sender = Sender{Digests: p.set.Digests()} }

func TestOnlyChangesTravel(t *testing.T) {
	const n = 5000
	set, p := many(n), &peer{clock: now}
	if records, parts := p.get(t, set, now); records != n || parts < 2 || p.set.Len() != n {
		t.Fatalf("at first %d records in %d parts gave %d", records, parts, p.set.Len())
	}
	set = set.With(ofID("new", 2), ofID("countersign/person/p/private", 3))
	if records, _ := p.get(t, set, now); records != 1 || p.set.Len() != n+1 {
		t.Errorf("one more took %d records, and gave %d", records, p.set.Len())
	}
	p.reconnect()
	if records, parts := p.get(t, set, now); records != 0 || parts != 1 {
		t.Errorf("a new stream took %d records in %d parts", records, parts)
	}
	p.reconnect()
	if records, _ := p.get(t, set.With(ofID("missed", 4)), now); records > n/50 || p.set.Len() != n+2 {
		t.Errorf("one that was missed took %d records, and gave %d", records, p.set.Len())
	}
}

func TestOnlyADeletionTakesARecordBack(t *testing.T) {
	first, second, p := ofID("web", 5), ofID("web", 6), &peer{clock: now}
	second.Deleted = true
	p.get(t, new(revocation.Set).With(first), now)
	p.reconnect()
	if p.get(t, nil, now); p.set.IsNews(&first) {
		t.Error("a restored member took the record back")
	}
	p.get(t, new(revocation.Set).With(second), now)
	p.reconnect()
	if p.get(t, new(revocation.Set).With(first), now); p.set.IsNews(&second) {
		t.Error("a lagging member undid the deletion")
	}
}

func TestOneWrongClockEndsNoRecord(t *testing.T) {
	set, late := many(1), now.Add(2*time.Hour)
	for _, c := range []struct {
		own, members time.Time
		left         int
	}{{late, now, 1}, {now, late, 1}, {late, late, 0}} {
		p := &peer{clock: c.own}
		if p.get(t, set, c.members); p.set.Len() != c.left {
			t.Errorf("%+v: %d are left", c, p.set.Len())
		}
	}
}

func TestBadPartsAreRefused(t *testing.T) {
	for name, spoil := range map[string]func(*meshv1.Revocation, *Receiver){
		"a short serial": func(w *meshv1.Revocation, _ *Receiver) { w.Serial = []byte{1} },
		"no ID":          func(w *meshv1.Revocation, _ *Receiver) { w.Id = "" },
		"no end":         func(w *meshv1.Revocation, _ *Receiver) { w.ExpiresAt = nil },
		"too much":       func(_ *meshv1.Revocation, r *Receiver) { r.bytes = maxBytes },
	} {
		w, r := toWire(new(ofID("web", 1))), &Receiver{}
		spoil(w, r)
		if _, err := r.Add(&meshv1.Revocations{Records: []*meshv1.Revocation{w}}, now); err == nil {
			t.Errorf("%s was accepted", name)
		}
	}
}
