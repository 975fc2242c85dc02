package revocations

import (
	"testing"
	"time"

	"countersign.io/countersign/audit"
)

func TestSiblingOf(t *testing.T) {
	now := time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC)
	record := func(id, key string, edits ...func(*audit.Record)) *audit.Record {
		e := &audit.Record{Member: "m1"}
		e.Action, e.Subjects, e.Workload = audit.IssueX509, []string{id}, []string{"unix:uid:7"}
		e.Time, e.NotAfter = now.Add(-time.Minute), now.Add(time.Hour)
		if key != "" {
			e.Details = audit.Details{audit.OfPublicKey([]byte(key))}
		}
		for _, edit := range edits {
			edit(e)
		}
		return e
	}
	earlier := func(e *audit.Record) { e.Time = e.Time.Add(-time.Hour) }
	expired := func(e *audit.Record) { e.NotAfter = now.Add(-time.Second) }
	stranger := func(e *audit.Record) { e.Workload = []string{"unix:uid:8"} }
	elsewhere := func(e *audit.Record) { e.Member = "m2" }

	for name, c := range map[string]struct {
		revoked, other    *audit.Record
		want, ownWorkload bool
	}{
		"the same key":                    {record("web", "k"), record("db", "k"), true, true},
		"another key":                     {record("web", "k"), record("db", "j"), false, false},
		"the same key of another holder":  {record("web", "k"), record("db", "k", stranger), true, false},
		"expired, of the same request":    {record("web", "k"), record("db", "k", expired), true, true},
		"expired, and older":              {record("web", "k"), record("db", "k", earlier, expired), false, false},
		"no key on record, one request":   {record("web", ""), record("db", ""), true, true},
		"no key on record, an older one":  {record("web", ""), record("db", "", earlier), false, false},
		"no key on record, a stranger":    {record("web", ""), record("db", "", stranger), false, false},
		"no key on record, other members": {record("web", ""), record("db", "", elsewhere), false, false},
	} {
		var leaked leakedKeys
		leaked.add(c.revoked)
		other, _ := certificateOf(c.other)
		if got, ok := leaked.siblingOf(other, now); ok != c.want || (ok && got.sameWorkload != c.ownWorkload) {
			t.Errorf("%s: sibling = %t, of the same workload = %t; want %t and %t",
				name, ok, got.sameWorkload, c.want, c.ownWorkload)
		}
	}
}
