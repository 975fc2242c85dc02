package revocation

import (
	"encoding/hex"
	"math/big"
	"os"
	"reflect"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity/origin"
)

const mainCluster, site, sibling Cluster = 1, 2, 3

// madeAt is a record of web from level 6.
func madeAt(c Cluster, revision Mark) Record {
	r := ofID(web.String(), revision)
	r.Cluster, r.At = c, now
	return r
}

// adopted is the main cluster's record as the site stores it under a mark of its own.
func adopted(r Record, revision Mark) Record {
	out, _ := Adopt(web.TrustDomain(), mainCluster, &r)
	out.Revision, out.Upstream.Threshold = revision, r.Revision
	return out
}

func TestCoversAcrossClusters(t *testing.T) {
	svid := func(c Cluster, mark, upstreamMark Mark, after time.Duration) SVID {
		return SVID{
			ID: web, Mark: mark, Issued: now.Add(after), Signed: now.Add(after),
			Stamp: Stamp{Cluster: c, Upstream: mainCluster, UpstreamMark: upstreamMark},
		}
	}
	first, own := madeAt(mainCluster, 1000), madeAt(site, 20)
	early, late := adopted(first, 10), adopted(first, 30)
	deletedEarly, deletedLate, sparing, blocking, unblocked := early, late, adopted(first, 10), own, own
	deletedEarly.Deleted, deletedLate.Deleted, sparing.Upstream.Spares = true, true, site
	blocking.BlockUntil, unblocked.BlockUntil = now.Add(time.Hour), now.Add(-time.Hour)
	stolen, replacement := svid(mainCluster, 999, 0, 0), svid(mainCluster, 1000, 0, 0)
	for name, c := range map[string]struct {
		records []Record
		svid    SVID
		want    bool
	}{
		"a higher mark of another cluster":          {[]Record{own}, stolen, true},
		"a higher mark of an unknown cluster":       {[]Record{own}, svid(0, 999, 0, 0), true},
		"signed after the way back to level 5":      {[]Record{own}, svid(0, 999, 0, time.Second), false},
		"a lower mark of another cluster, later":    {[]Record{first}, svid(site, 5, 0, time.Minute), false},
		"at main, the site's copy":                  {[]Record{first}, svid(site, 5000, 999, 0), true},
		"at main, the site's replacement":           {[]Record{first}, svid(site, 10, 1000, 0), false},
		"adopted, main's copy":                      {[]Record{early}, stolen, true},
		"adopted, main's replacement":               {[]Record{early}, replacement, false},
		"adopted, the site's copy":                  {[]Record{early}, svid(site, 9, 0, 0), true},
		"adopted, the site's copy at a door":        {[]Record{early}, SVID{ID: web, Mark: 9, Own: true}, true},
		"adopted, its replacement at a door":        {[]Record{early}, SVID{ID: web, Mark: 10, Own: true}, false},
		"repeated, main's replacement":              {[]Record{early, own}, replacement, false},
		"repeated, a sibling's replacement":         {[]Record{early, own}, svid(sibling, 1, 1000, 0), false},
		"repeated, the site's first replacement":    {[]Record{early, own}, svid(site, 10, 1000, 0), true},
		"the site first, main's replacement":        {[]Record{own, late}, replacement, false},
		"repeated with a block":                     {[]Record{early, blocking}, replacement, true},
		"repeated, and the block is over":           {[]Record{early, unblocked}, replacement, false},
		"deleted above":                             {[]Record{deletedLate}, stolen, false},
		"deleted above, the site's own stays":       {[]Record{own, deletedLate}, stolen, true},
		"deleted above, the replacement goes on":    {[]Record{own, deletedLate}, replacement, false},
		"a deleted record is not repeated":          {[]Record{deletedEarly, own}, replacement, true},
		"the site's admin":                          {[]Record{sparing}, svid(site, 9, 0, 0), false},
		"main's copy with the ID of a site's admin": {[]Record{sparing}, stolen, true},
	} {
		if got := new(Set).With(c.records...).Covers(&c.svid, now) != nil; got != c.want {
			t.Errorf("%s: covered = %v, want %v", name, got, c.want)
		}
	}
}

// Each SVID has a mark that would spare it, but only while it also has the field that the case then leaves out.
func TestForgottenFieldDenies(t *testing.T) {
	later := now.Add(time.Minute)
	own := SVID{ID: web, Mark: 2000, Own: true}
	unstamped := SVID{ID: web, Mark: 2000, Issued: later, Signed: later}
	ofSibling := SVID{ID: web, Mark: 2000, Issued: later, Stamp: Stamp{Cluster: sibling}}
	record := madeAt(mainCluster, 1000)
	sparing := adopted(record, 3000)
	sparing.Upstream.Spares = site
	for name, c := range map[string]struct {
		record Record
		svid   SVID
		forget func(*SVID)
	}{
		"Own":                         {record, own, func(v *SVID) { v.Own = false }},
		"Own, with an adopted record": {adopted(record, 10), own, func(v *SVID) { v.Own = false }},
		"Own, of a site's admin":      {sparing, own, func(v *SVID) { v.Own = false }},
		"Mark":                        {record, own, func(v *SVID) { v.Mark = 0 }},
		"Signed":                      {record, unstamped, func(v *SVID) { v.Signed = time.Time{} }},
		"Issued":                      {record, ofSibling, func(v *SVID) { v.Issued = time.Time{} }},
		"Stamp":                       {record, ofSibling, func(v *SVID) { v.Stamp = Stamp{} }},
	} {
		set := new(Set).With(c.record)
		if r := set.Covers(&c.svid, later); r != nil {
			t.Errorf("%s: the complete SVID is covered by %s, want it spared", name, r.Key())
		}
		c.forget(&c.svid)
		if set.Covers(&c.svid, later) == nil {
			t.Errorf("%s: the SVID is spared without that field, want it covered", name)
		}
	}
}

// The site goes on issuing during the main cluster's block. Its SVID knows of the revocation, so only the block covers
// it.
func TestBlockCoversOtherClusters(t *testing.T) {
	issued, end := now.Add(time.Minute), now.Add(30*time.Minute)
	record := madeAt(mainCluster, 1000)
	record.BlockUntil = end
	svid := SVID{
		ID: web, Mark: 10, Issued: issued, Signed: issued,
		Stamp: Stamp{Cluster: site, Upstream: mainCluster, UpstreamMark: 1000},
	}
	for name, c := range map[string]struct {
		record Record
		at     time.Time
		want   bool
	}{
		"during the block":                 {record, end.Add(-time.Second), true},
		"at its end":                       {record, end, false},
		"with a forgotten time":            {record, time.Time{}, true},
		"without a block":                  {madeAt(mainCluster, 1000), issued, false},
		"adopted, during the block":        {adopted(record, 10), end.Add(-time.Second), true},
		"adopted, at the end of the block": {adopted(record, 10), end, false},
	} {
		if got := new(Set).With(c.record).Covers(&svid, c.at) != nil; got != c.want {
			t.Errorf("%s: covered = %v, want %v", name, got, c.want)
		}
	}
}

// Two clusters can have agents with the same ID, and so with the same tags.
func TestUpstreamRevokesNoAgentOfASite(t *testing.T) {
	id, serial := spiffeid.RequireFromString(agent.ID), SerialOf(big.NewInt(7))
	ban := madeAt(mainCluster, 1000)
	ban.ID, ban.Holders, ban.BlockUntil = agent.ID, []uint32{origin.AgentTag(agent)}, now.Add(time.Hour)
	set := new(Set).With(adopted(ban, 10), adopted(Record{Serial: serial, ExpiresAt: now, Revision: 1001}, 11))
	workloadOf := func(c Cluster) SVID {
		return SVID{ID: db, Basis: through(agent), Signed: now, Stamp: Stamp{Cluster: c}}
	}
	for name, c := range map[string]struct {
		svid SVID
		want bool
	}{
		"the agent":              {SVID{ID: id, Serial: serial, Own: true}, false},
		"its workload at a door": {SVID{ID: db, Basis: through(agent), Own: true}, false},
		"its workload":           {workloadOf(site), false},
		"main's":                 {workloadOf(mainCluster), true},
		"a workload's serial":    {SVID{ID: db, Serial: serial, Own: true}, true},
	} {
		if got := set.Covers(&c.svid, now) != nil; got != c.want {
			t.Errorf("%s: covered = %v, want %v", name, got, c.want)
		}
	}
	if set.Blocks(id, now) != nil {
		t.Error("the site's agent is blocked")
	}
}

// An agent that was of 0.4.0 has saved the record without its new fields.
func TestRecordGetsItsClusterBack(t *testing.T) {
	whole, saved := new(Set).With(madeAt(site, 20)), new(Set).With(ofID(web.String(), 20))
	missing := whole.Missing(saved.Digests())
	if len(missing) != 1 || !saved.IsNews(missing[0]) {
		t.Errorf("the agent is sent %v: want the record, as news", missing)
	}
	if whole.With(ofID(web.String(), 20)) != whole {
		t.Error("a record without its cluster replaces the whole one")
	}
}

func TestFileWithClusters(t *testing.T) {
	raw, err := os.ReadFile("testdata/revocations-level6.json")
	if err != nil {
		t.Fatal(err)
	}
	set, err := Decode(raw)
	if want := adopted(madeAt(mainCluster, 1000), 10); err != nil || !reflect.DeepEqual(set.Adopted(web), &want) {
		t.Errorf("the file has %+v (%v), want %+v", set.Adopted(web), err, want)
	}
}

func FuzzStamp(f *testing.F) {
	const golden = "3014020102040800000007ffffffff020101020203e8" // SVIDs outlive an upgrade
	stamp := Stamp{Cluster: site, Tags: [8]uint32{7, 1<<32 - 1}, Upstream: mainCluster, UpstreamMark: 1000}
	if got := hex.EncodeToString(stamp.Encode()); got != golden || decodeStamp(stamp.Encode()) != stamp {
		f.Fatalf("the stamp is encoded as %s: want %s, and the same stamp back", got, golden)
	}
	f.Add(stamp.Encode())
	f.Add(stamp.Encode()[:9])
	f.Fuzz(func(t *testing.T, der []byte) {
		want := decodeStamp(der)
		if got := OfClaims(web, map[string]any{StampClaim: want.Claim()}).Stamp; got != want {
			t.Errorf("%+v comes back as %+v", want, got)
		}
	})
}
