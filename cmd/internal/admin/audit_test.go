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
		Details: audit.Details{
			{Key: "after", Value: "{"}, {Key: "after_02", Value: "}"}, {Key: "can", Value: "read"},
			{Key: "old_role", Value: "reader"},
		},
	}}
	for _, wide := range []bool{false, true} {
		line := recordLine(r, auditwords.Names{}, wide)
		for text, want := range map[string]bool{
			"after=": wide, "after_02=": wide, "old_role=": wide, "countersign check": wide,
			`can="read"`: true, "no policy allows": true,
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
