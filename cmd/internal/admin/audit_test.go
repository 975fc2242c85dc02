package admin

import (
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/cmd/internal/auditwords"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

// TestRecordLine checks that text from callers cannot control a terminal or pass for another field.
func TestRecordLine(t *testing.T) {
	r := &audit.Record{Event: audit.Event{
		Action: "agent.attest", Outcome: audit.Refused, Who: audit.Who{Kind: "guest", Address: "10.0.0.1:1"},
		Subjects:  []string{"a\x1b[2Jb"},
		Reason:    "bad\ntoken \u202e",
		RequestID: "Q-1", Details: audit.Details{{Key: "k", Value: "v\r"}},
	}}
	line := recordLine(r, auditwords.Names{}, false)
	if strings.ContainsAny(line, "\n\r\x1b\u202e") || !strings.Contains(line, "[Q-1]") ||
		!strings.Contains(line, `bad\ntoken`) {
		t.Errorf("%q", line)
	}
}

func TestOnlyAWideRecordLineRepeatsItself(t *testing.T) {
	r := &audit.Record{Event: audit.Event{
		Outcome: audit.Refused,
		Reason:  "no policy allows it. To see why, run: `countersign check`",
		Details: audit.Details{{Key: "after", Value: "{"}, {Key: "after_02", Value: "}"}, {Key: "can", Value: "read"}},
	}}
	for _, wide := range []bool{false, true} {
		line := recordLine(r, auditwords.Names{}, wide)
		for text, want := range map[string]bool{
			"after=": wide, "after_02=": wide, "countersign check": wide, `can="read"`: true, "no policy allows": true,
		} {
			if strings.Contains(line, text) != want {
				t.Errorf("with wide = %t, want %q in the line: %t, got %s", wide, text, want, line)
			}
		}
	}
}

func TestRecordLineShortensOnlyARefusalToItsCause(t *testing.T) {
	noEntry := identity.NoEntryError([]identity.Selector{"unix:path:/a. B", "unix:uid:7"}).Error()
	for _, c := range []struct {
		outcome      audit.Outcome
		reason, want string
	}{
		{audit.Refused, "it is banned. Ask an admin. Try again", `"it is banned"...`},
		{audit.Refused, "a.b is banned", `"a.b is banned"`},
		{audit.Refused, `"a. B" is banned. Ask an admin`, `"\"a. B\" is banned"...`},
		{audit.Refused, `"a\". To see why, run: " is banned`, `" is banned"`},
		{audit.Refused, `the log has truncated "a. B`, `a. B"`},
		{audit.Refused, noEntry, `unix:uid:7]"`},
		{audit.Failed, "the KMS failed. Its key is disabled", `Its key is disabled"`},
	} {
		r := &audit.Record{Event: audit.Event{Outcome: c.outcome, Reason: c.reason}}
		if line := recordLine(r, auditwords.Names{}, false); !strings.HasSuffix(line, c.want) {
			t.Errorf("got %s, want it to end with %s", line, c.want)
		}
	}
}

func TestRecordLineHasOnlyTheOldValuesThatChanged(t *testing.T) {
	const web, api = "spiffe://example.org/web", "spiffe://example.org/api"
	for name, c := range map[string]struct {
		subjects        []string
		selectors, want string
	}{
		"neither changed":      {[]string{"E", web}, "a", ""},
		"a new ID":             {[]string{"E", api, web}, "a", "old_id"},
		"only the new ID":      {[]string{"E", api}, "a", "old_id"},
		"no ID in the subject": {[]string{"E"}, "a", "old_id"},
		"new selectors":        {[]string{"E", web}, "a b", "old_selectors"},
		"a deletion":           {[]string{"E", web}, "", "old_selectors"},
	} {
		r := &audit.Record{Event: audit.Event{Subjects: c.subjects, Details: audit.Details{
			{Key: "old_id", Value: web}, {Key: "old_selectors", Value: "a"}, {Key: "selectors", Value: c.selectors},
		}}}
		for _, wide := range []bool{false, true} {
			line := recordLine(r, auditwords.Names{}, wide)
			for _, key := range []string{"old_id", "old_selectors"} {
				if want := wide || key == c.want; strings.Contains(line, key+"=") != want {
					t.Errorf("%s, with wide = %t: want %s in the line: %t, got %s", name, wide, key, want, line)
				}
			}
		}
	}
}

func TestRecordLineDoesNotCompareAPieceOfAValue(t *testing.T) {
	for key, want := range map[string]bool{"selectors_02": true, "part": true, "after_02": false} {
		r := &audit.Record{Event: audit.Event{Details: audit.Details{
			{Key: "old_selectors", Value: "a"}, {Key: "selectors", Value: "a"}, {Key: key, Value: "b"},
		}}}
		if line := recordLine(r, auditwords.Names{}, false); strings.Contains(line, "old_selectors=") != want {
			t.Errorf("beside %s, want old_selectors in the line: %t, got %s", key, want, line)
		}
	}
}

func TestRecordLineLabelsUID(t *testing.T) {
	r := &audit.Record{Event: audit.Event{Who: audit.Who{Kind: "operator", UID: "0"}}}
	if line := recordLine(r, auditwords.Names{}, false); !strings.Contains(line, "  a local admin (uid 0) ") {
		t.Errorf("%q", line)
	}
}

func TestAuditFilterTimes(t *testing.T) {
	now := time.Date(2027, 1, 31, 12, 0, 0, 0, time.UTC)
	q, _, err := (&auditFilter{since: "2h", until: "2027-01-31T11:30:00Z"}).query(now)
	if err != nil || !q.Since.AsTime().Equal(now.Add(-2*time.Hour)) ||
		!q.Until.AsTime().Equal(now.Add(-30*time.Minute)) {
		t.Errorf("%v %v", q, err)
	}
	if _, _, err := (&auditFilter{since: "yesterday"}).query(now); cli.ExitCode(err) != cli.ExitUsage {
		t.Errorf("yesterday: %v", err)
	}
}
