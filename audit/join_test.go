package audit

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// longChange has more subjects, and longer details, than one record can hold.
func longChange(t *testing.T) (Event, []*Record) {
	e := Event{Action: "admin.update_entry", Outcome: OK, Who: Who{Kind: "operator", UID: "0", LoginUID: "1000"}}
	for i := range 11 {
		e.Subjects = append(e.Subjects, fmt.Sprint("subject-", i))
	}
	e.Details = Details{
		{AfterKey, strings.Repeat(`{"a": "é"} `, 700)}, {BeforeKey, strings.Repeat("b", 6000)}, {"hint", ""},
	}

	dir := privateDir(t)
	l := start(t, dir)
	if err := l.Record(t.Context(), e); err != nil {
		t.Fatal(err)
	}
	parts := l.durable(t, e.Action)
	if len(parts) != 3 {
		t.Fatalf("the event has %d records, want 3", len(parts))
	}
	return e, parts
}

func TestJoinerGivesTheEventBack(t *testing.T) {
	e, parts := longChange(t)
	other := &Record{Member: "other", Event: Event{Action: MintJWT}}

	var j Joiner
	got := slices.Concat(j.Add(parts[0]), j.Add(other), j.Add(parts[1]), j.Add(parts[2]), j.Rest())
	if len(got) != 2 || got[0].Member != "other" {
		t.Fatalf("got %d events, want the other member's and then the long one", len(got))
	}
	want := append(e.Details, Detail{LoginUIDKey, "1000"})
	if !reflect.DeepEqual(got[1].Details, want) || !slices.Equal(got[1].Subjects, e.Subjects) {
		t.Errorf("the joined event is %+v, want the subjects %q and the details %q", got[1], e.Subjects, want)
	}
}

func TestJoinerMarksAnIncompleteEvent(t *testing.T) {
	_, parts := longChange(t)
	for name, given := range map[string][]*Record{
		"no end": parts[:2], "no beginning": parts[1:], "no middle": {parts[0], parts[2]},
	} {
		var j Joiner
		got := slices.Concat(j.Add(given[0]), j.Add(given[1]), j.Rest())
		if len(got) != 1 || got[0].Details.Get(partKey) == "" {
			t.Errorf("%s: got %+v, want one event with the detail part", name, got)
		}
	}
}

// Release 0.10.0 refuses a line with a field that it does not know, so the login user must not be one.
func TestLoginUserIsADetailOfEveryPart(t *testing.T) {
	_, parts := longChange(t)
	for _, r := range parts {
		if !strings.Contains(r.Line(), `"who":{"kind":"operator","uid":"0"},`) {
			t.Errorf("record %d has the caller %+v, want only its kind and uid", r.Seq, r.Who)
		}
		for who, want := range map[string]bool{"uid 1000": true, "1000": true, "uid 0": true, "uid 100": false} {
			if f := (Filter{Who: who}); f.Match(r) != want {
				t.Errorf("a search for %q finds record %d: %t, want %t", who, r.Seq, !want, want)
			}
		}
	}
}
