package audit

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

// The prefilter must pass every line that Match selects.
func TestOnSelectsWhatCoversAnID(t *testing.T) {
	const td = "spiffe://example.org"
	for _, c := range []struct {
		action      Action
		subject, on string
		want        bool
	}{
		{"admin.set_secret_policy", td + "/ns/*", td + "/ns/prod/sa/web", true},
		{"admin.create_intention", td + "/*", td + "/web", true},
		{"admin.create_entry", td + "/ns/{k8s:ns}/sa/{k8s:sa}", td + "/ns/prod/sa/web", true},
		{"admin.create_entry", td + "/web-{k8s:ns}-1", td + "/web-prod-1", true},
		{"admin.create_entry", td + "/ns/{k8s:ns}", td + "/ns/prod/sa/web", false},
		{"admin.create_intention", td + "/ns/*", td + "/nsa/web", false},
		{"admin.create_intention", "spiffe://other.org/*", td + "/web", false},
		{"admin.create_intention", td + "/*", "web", false},
		{Connect, "*", td + "/web", false},
	} {
		f := Filter{Subject: c.on}
		line := fmt.Sprintf(`{"action":%q,"outcome":"ok","on":["first",%q]}`, c.action, c.subject)
		r := &Record{Event: Event{Action: c.action, Subjects: []string{"first", c.subject}}}
		block := `{"action":"admin.status"}` + "\n" + line + "\n"
		if got := f.Match(r); got != c.want || got && !(f.prefilter()([]byte(line)) && f.prefilter()([]byte(block))) {
			t.Errorf("%+v: Match says %v", c, got)
		}
	}
	own := &Record{Event: Event{Action: "admin.status", Who: Who{ID: td + "/alice"}}}
	if !(&Filter{Subject: td + "/alice"}).Match(own) || (&Filter{Subject: "alice"}).Match(own) {
		t.Error("only the whole ID selects the caller's own records")
	}
}

func TestCountedRefusalsKeepTheirSubjects(t *testing.T) {
	var f flood
	f.init()
	for i := range 100 {
		f.count("denied", &Event{Action: ReadSecret, Outcome: Refused, Subjects: []string{"pw", fmt.Sprint(i / 2)}})
	}
	got := f.due(time.Time{}, true)
	if len(got) != 1 || fmt.Sprint(got[0].Subjects) != "[pw 0 1 2 3 4 5 6]" || got[0].Details.Get("more_on") != "true" {
		t.Errorf("got %+v", got)
	}
}

func TestStrangersSubjectsAreShortened(t *testing.T) {
	got := shortened([]string{"web", strings.Repeat("x", 5000), strings.Repeat("\x00", 200)})
	if len(got) != 3 || got[0] != "web" || len(got[1]) != maxShort || len(got[2]) > maxShort/4 {
		t.Errorf("got %q", got)
	}
}

func TestFilterTakesPrintedForms(t *testing.T) {
	e := Event{Action: MintX509, Serial: "38b684d163b58296", Who: Who{Kind: "operator", UID: "10", Serial: "aabbccdd"}}
	for want, filters := range map[bool][]Filter{
		true:  {{Subject: "63B58296"}, {Subject: "63:B5:82:96"}, {Who: "BBCCDD"}, {Who: "uid 10"}},
		false: {{Subject: "63B58297"}, {Subject: "B5"}, {Who: "63B58296"}, {Who: "uid 1"}, {Who: "uid 0"}},
	} {
		for _, f := range filters {
			if got := f.Match(&Record{Event: e}) && f.prefilter()(appendBody(nil, "m1", &e, nil)); got != want {
				t.Errorf("%+v: got %t", f, got)
			}
		}
	}
}

func TestRequestIDDoesNotMatchLaterRequests(t *testing.T) {
	record := &Record{Event: Event{RequestID: "RUN-50"}}
	for text, want := range map[string]bool{"RUN-50": true, "N-50": true, "RUN-": true, "RUN-5": false} {
		if got := (&Filter{Subject: text}).Match(record); got != want {
			t.Errorf("%s matches the request RUN-50: got %t, want %t", text, got, want)
		}
	}
}

func TestPeriodIncludesWhatIsReportedLater(t *testing.T) {
	start := time.Date(2030, 1, 1, 10, 0, 0, 0, time.UTC)
	minute := func(n int) time.Time { return start.Add(time.Duration(n) * time.Minute) }
	f := &Filter{Since: minute(0), Until: minute(10)}
	for _, c := range []struct {
		first, last, recorded int
		want                  bool
	}{{9, 9, 11, true}, {9, 10, 11, true}, {10, 10, 11, false}, {-2, -1, 11, false}, {9, 9, 200, false}} {
		r := &Record{Time: minute(c.recorded), Action: RereadSecret, Details: Details{
			{"first", minute(c.first).Format(timeFormat)}, {"last", minute(c.last).Format(timeFormat)},
		}}
		if got := f.Match(r); got != c.want {
			t.Errorf("rereads in the minutes %d to %d, recorded in minute %d: Match = %t, want %t",
				c.first, c.last, c.recorded, got, c.want)
		}
	}
}
