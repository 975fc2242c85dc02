package revocation

import (
	"math/big"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity/origin"
)

func TestWhichSVIDsARecordCovers(t *testing.T) {
	later, serial := now.Add(10*time.Minute), SerialOf(big.NewInt(7))
	record := func(edits ...func(*Record)) Record {
		r := ofID(web.String(), 10)
		r.Cluster, r.At = mainCluster, now
		for _, edit := range edits {
			edit(&r)
		}
		return r
	}
	noCluster := func(r *Record) { r.Cluster = 0 }
	noTime := func(r *Record) { r.At = time.Time{} }
	pastBlock := func(r *Record) { r.BlockUntil = later.Add(time.Minute) }
	liveBlock := func(r *Record) { r.BlockUntil = later.Add(time.Hour) }
	ofAgent := func(r *Record) { r.ID, r.Holders = agent.ID, []uint32{origin.AgentTag(agent)} }
	ofSerial := func(r *Record) { r.ID, r.Serial = "", serial }
	deleted := func(r *Record) { r.Deleted = true }
	// Every SVID is issued ten minutes after the revocation.
	by := func(c Cluster, mark Mark) SVID {
		return SVID{
			ID: web, Serial: serial, Basis: through(agent), Issued: later, Signed: later,
			Mark: mark, Stamp: Stamp{Cluster: c},
		}
	}
	own, informed := by(site, 1), by(site, 1)
	own.Own = true
	informed.Stamp.Upstream, informed.Stamp.UpstreamMark = mainCluster, 10
	for name, c := range map[string]struct {
		record Record
		svid   SVID
		want   bool
	}{
		"from a member that is behind":                   {record(), by(mainCluster, 9), true},
		"from a member that knows the record":            {record(), by(mainCluster, 10), false},
		"without a stamp, with an earlier mark":          {record(), by(0, 9), true},
		"from another cluster":                           {record(), by(site, 9), false},
		"the record names no cluster":                    {record(noCluster), by(site, 9), true},
		"the record names no time":                       {record(noTime), by(site, 9), true},
		"from another cluster that missed a past block":  {record(pastBlock), by(site, 9), true},
		"from another cluster that knew of a past block": {record(pastBlock), informed, false},
		"from another cluster, while the block lasts":    {record(liveBlock), informed, true},
		"issued here, before the record arrived":         {adopted(record(), 5), own, false},
		"issued here, before the block arrived":          {adopted(record(pastBlock), 5), own, true},
		"through the agent, without a stamp":             {record(ofAgent), by(0, 9), true},
		"through the agent, by a record of no cluster":   {record(ofAgent, noCluster), by(site, 9), true},
		"through the agent, shown to a member":           {record(ofAgent), own, true},
		"its serial number":                              {record(ofSerial), own, true},
		"its serial number, deleted":                     {record(ofSerial, deleted), own, false},
		"its serial number, deleted by the upstream":     {adopted(record(ofSerial, deleted), 5), own, false},
	} {
		got := (*Set)(nil).With(c.record).Covers(&c.svid, later.Add(5*time.Minute)) != nil
		if got != c.want {
			t.Errorf("%s: got revoked = %t, want %t", name, got, c.want)
		}
	}
}

func TestBlockStopsIssuingUntilItEnds(t *testing.T) {
	ann := spiffeid.RequireFromString("spiffe://example.org" + personPath + "corp/ann/0a")
	block := ofID(web.String(), 10)
	block.BlockUntil = now.Add(time.Minute)
	lifted, sparing, ofPerson := adopted(block, 5), adopted(block, 5), block
	lifted.Deleted = true
	sparing.Upstream.Spares = site
	ofPerson.ID, ofPerson.People = "spiffe://example.org"+personPath+"anna", []string{PersonOf(ann)}
	var none *Set
	for name, c := range map[string]struct {
		set  *Set
		id   spiffeid.ID
		want bool
	}{
		"no revocations":                    {none, ann, false},
		"the upstream's block":              {none.With(adopted(block, 5)), web, true},
		"the upstream's block, lifted":      {none.With(lifted), web, false},
		"the upstream's block of our admin": {none.With(sparing), web, false},
		"a person under another name":       {none.With(ofPerson), ann, true},
	} {
		if got := c.set.Blocks(c.id, now) != nil; got != c.want {
			t.Errorf("%s: got blocked = %t, want %t", name, got, c.want)
		}
		if c.set.Blocks(c.id, block.BlockUntil) != nil {
			t.Errorf("%s: got a block after its end, want none", name)
		}
	}
}
