package auditwords

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func entryVersion(fields string) string { return `{"entries":[{"id":"E",` + fields + `}]}` }

func TestDifferencesOfAnEventInParts(t *testing.T) {
	before, after := entryVersion(`"x509_ttl":"1h"`), entryVersion(`"x509_ttl":"2h"`)
	part := func(seq uint64, details map[string]string) *adminv1.Event {
		return &adminv1.Event{Member: "m1", Seq: seq, Action: "admin.update_entry", Outcome: "ok", Details: details}
	}
	first := part(1, map[string]string{"part": "1 of 2", "after": after, "before": before[:9]})
	second := part(2, map[string]string{"part": "2 of 2", "before_02": before[9:]})

	const difference = `x509_ttl: "1h" -> "2h"`
	const unknown = "(unknown, because the other records of this change are on another page)"
	for name, c := range map[string]struct {
		newestFirst []*adminv1.Event
		want        string
	}{
		"one record":      {[]*adminv1.Event{part(1, map[string]string{"before": before, "after": after})}, difference},
		"two parts":       {[]*adminv1.Event{second, first}, difference},
		"only the first":  {[]*adminv1.Event{first}, unknown},
		"only the second": {[]*adminv1.Event{second}, unknown},
		"no versions":     {[]*adminv1.Event{part(1, map[string]string{"after_restart": "true"})}, ""},
	} {
		if got := strings.Join(DifferencesOf(c.newestFirst), "; "); got != c.want {
			t.Errorf("%s: the differences are %q, want %q", name, got, c.want)
		}
	}
}

func TestEndOfARecordFollowsItsLastChange(t *testing.T) {
	at, expiry := time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC), time.Date(2027, 2, 1, 0, 0, 0, 0, time.UTC)
	change := func(verb, id string, details map[string]string) *adminv1.Event {
		return &adminv1.Event{
			Action: "admin." + verb + "_entry", Outcome: "ok", Subjects: []string{id}, Details: details,
			Time: timestamppb.New(at),
		}
	}
	created := change("create", "E", map[string]string{"after": entryVersion(`"expires_at":"2027-02-01T00:00:00Z"`)})
	dryRun, lasting := map[string]string{"dry_run": "true"}, map[string]string{"after": entryVersion(`"hint":"h"`)}

	for name, c := range map[string]struct {
		later            *adminv1.Event
		deleted, expires time.Time
	}{
		"another entry's deletion": {later: change("delete", "E2", nil), expires: expiry},
		"a dry run":                {later: change("delete", "E", dryRun), expires: expiry},
		"a deletion":               {later: change("delete", "E", nil), deleted: at},
		"no expiry any more":       {later: change("update", "E", lasting)},
	} {
		deleted, expires := EndOf("E", []*adminv1.Event{c.later, created})
		if !deleted.Equal(c.deleted) || !expires.Equal(c.expires) {
			t.Errorf("after %s: deleted %v and expires %v, want %v and %v",
				name, deleted, expires, c.deleted, c.expires)
		}
	}
}
