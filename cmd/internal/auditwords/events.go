package auditwords

import (
	"encoding/json"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
)

// This file reads the records of the Insight API with the code that reads those of a log. That API returns the newest
// record first.

// OfEvent is Sentence for a record of the Insight API.
func OfEvent(e *adminv1.Event) string {
	return Names{TrustDomain: e.TrustDomain, Nodes: e.NodeNames}.Sentence(&recordOf(e).Event)
}

// DifferencesOf is Differences for the records of one event. It returns nothing if they have no versions.
func DifferencesOf(parts []*adminv1.Event) []string {
	var joiner audit.Joiner
	var whole []*audit.Record
	hasVersions := false
	for _, part := range slices.Backward(parts) {
		whole = append(whole, joiner.Add(recordOf(part))...)
		for key := range part.Details {
			hasVersions = hasVersions || IsVersion(key)
		}
	}

	switch {
	case !hasVersions:
		return nil
	case len(whole) != 1 || whole[0].Details.Get("part") != "": // a missing version would read as a new record
		return []string{"(unknown, because the other records of this change are on another page)"}
	}
	return Differences(&whole[0].Event)
}

// IsVersion reports whether a detail holds a version of the changed record, or a further piece of one.
func IsVersion(key string) bool {
	name, piece, _ := strings.Cut(key, "_")
	return (name == audit.BeforeKey || name == audit.AfterKey) && strings.Trim(piece, "0123456789") == ""
}

// EndOf returns when the record with this ID was deleted, or else the expiry that its last change has set. Either is
// zero if the events do not tell.
func EndOf(id string, events []*adminv1.Event) (deleted, expires time.Time) {
	changes := NewChanges(false)
	var last *audit.Record
	for _, e := range slices.Backward(events) {
		for _, change := range changes.Add(recordOf(e)) {
			if change.Outcome == audit.OK && slices.Contains(change.Subjects, id) {
				last = change
			}
		}
	}

	if last == nil {
		return time.Time{}, time.Time{}
	}
	if strings.HasPrefix(string(last.Action), "admin.delete_") {
		return last.Time, time.Time{}
	}
	after, _ := readVersion(last.Details.Get(audit.AfterKey))
	_ = json.Unmarshal(after.fields["expires_at"], &expires) // the field may be unset, or the version withheld
	return time.Time{}, expires
}

func recordOf(e *adminv1.Event) *audit.Record {
	r := &audit.Record{Member: e.Member, Seq: e.Seq, Event: audit.Event{
		Action: audit.Action(e.Action), Outcome: audit.Outcome(e.Outcome), Who: audit.Who{Kind: e.WhoKind},
		RequestID: e.RequestId, Subjects: e.Subjects, Count: e.Count, Time: api.TimeFromWire(e.Time),
	}}
	if uid, ok := strings.CutPrefix(e.Who, "uid "); ok {
		r.Who.UID = uid
	} else if strings.Contains(e.Who, "/") {
		r.Who.ID = e.Who
	} else {
		r.Who.Address = e.Who
	}
	for key, value := range e.Details {
		r.Details = append(r.Details, audit.Detail{Key: key, Value: value})
	}
	return r
}
