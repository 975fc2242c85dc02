package audit

import (
	"bytes"
	"strings"
	"testing"
)

func TestNoRecordHoldsACredential(t *testing.T) {
	const secret = "c2VjcmV0c2VjcmV0"
	token := "cs1.eyJhZGRyZXNzZXMi" + strings.Repeat(secret, 60) // longer than one piece of a detail
	dir := privateDir(t)
	l := start(t, dir)
	e := Event{
		Action: "admin.ban_agent", Outcome: Attempted, Subjects: []string{"a", token}, Workload: []string{token},
		Audience: []string{token}, Entry: token, Reason: "no agent " + token, Details: Details{{"name", token}},
	}
	if err := l.Record(t.Context(), e); err != nil {
		t.Fatal(err)
	}
	e.Outcome = Refused
	l.Note("NotFound", e)
	if err := l.stop(); err != nil {
		t.Fatal(err)
	}
	all := bytes.Join(lines(t, dir), nil)
	if bytes.Contains(all, []byte(secret)) || bytes.Count(all, []byte("[redacted:join-token:")) != 12 {
		t.Errorf("the log is %s", all)
	}
	if e.Subjects[1] != token || e.Details[0].Value != token {
		t.Error("the caller's event was changed")
	}
}

func TestEachEventOfABatchIsRedacted(t *testing.T) {
	const clean, token = "spiffe://example.org/web", "cs1.eyJhZGRyZXNzZXMic2VjcmV0c2VjcmV0"
	var r redactor
	for i, subject := range []string{clean, clean, token, token, clean} {
		want := clean
		if subject == token {
			want = "[redacted:join-token"
		}
		if got := r.redacted(Event{Subjects: []string{subject}}).Subjects[0]; !strings.HasPrefix(got, want) {
			t.Errorf("event %d is about %q, want %q", i, got, want)
		}
	}
}
