package auditwords

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/audit"
)

// changesIn takes records as "REQUEST ACTION OUTCOME SUBJECT", and returns the outcome and subject of each change.
func changesIn(withRefused bool, records ...string) (got []string) {
	c := NewChanges(withRefused)
	var changes []*audit.Record
	for i, text := range records {
		words := strings.Fields(text)
		r := &audit.Record{Seq: uint64(i + 1), Event: audit.Event{
			RequestID: words[0], Action: audit.Action(words[1]), Outcome: audit.Outcome(words[2]), Subjects: words[3:],
		}}
		if words[3] == "dry" {
			r.Details = audit.Details{{Key: "dry_run", Value: "true"}}
		}
		changes = append(changes, c.Add(r)...)
	}
	for _, r := range append(changes, c.Rest()...) {
		got = append(got, fmt.Sprint(r.Outcome, " ", r.Subjects[0]))
	}
	return got
}

func TestOneLineForEachChange(t *testing.T) {
	records := []string{
		"1 admin.list_entries ok read",
		"2 admin.delete_entry attempted crashed",
		"3 admin.apply attempted files",
		"3 admin.create_entry attempted a", "3 admin.create_entry attempted b",
		"3 admin.create_entry ok a", "3 admin.create_entry ok b",
		"3 admin.apply ok files",
		"4 admin.rotate attempted dry", "4 admin.rotate ok dry",
		"5 admin.delete_scope attempted denied", "5 admin.delete_scope refused denied",
		"6 admin.put_secret attempted late", "6 admin.put_secret failed late",
		"7 secret.write ok written", "8 secret.read ok read", "9 admin.save_backup ok backup",
	}
	want := []string{"ok a", "ok b", "failed late", "ok written", "attempted crashed"}
	if got := changesIn(false, records...); !slices.Equal(got, want) {
		t.Errorf("the changes are %q, want %q", got, want)
	}
	if got := changesIn(true, records...); !slices.Contains(got, "refused denied") {
		t.Errorf("with refusals, the changes are %q, want the refused one among them", got)
	}
}

func TestWhichActionsSelectAChange(t *testing.T) {
	for action, want := range map[string]bool{
		"admin.": true, "secret.": true, "admin.delete_entry": true,
		"secret.read": false, "admin.apply": false, "admin.delete": false,
	} {
		if got := NewChanges(false).SelectedBy(action); got != want {
			t.Errorf("%s selects a change: %t, want %t", action, got, want)
		}
	}
}

func TestDifferences(t *testing.T) {
	const (
		one      = `{"entries":[{"spiffe_id":"a","x509_ttl":"1h","hint":"h"}]}`
		two      = `{"entries":[{"spiffe_id":"a","x509_ttl":"2h","dns_names":["n"]}]}`
		redacted = `{"federations":[{"url":"u"}],"redacted":["url"]}`
	)
	long := func(last string) string {
		first := strings.Repeat("x", maxValue)
		return fmt.Sprintf(`{"entries":[{"dns_names":[%q,%q],"hint":%q}]}`, first, last, first+last)
	}
	for _, c := range []struct{ before, after, want string }{
		{one, two, `dns_names: unset -> ["n"]; hint: "h" -> unset; x509_ttl: "1h" -> "2h"`},
		{one, "", `hint: "h"; spiffe_id: "a"; x509_ttl: "1h"`},
		{"", one, `(new); hint: "h"; spiffe_id: "a"; x509_ttl: "1h"`},
		{one, one, `(no field changed); client="c"`},
		{redacted, redacted, `(cannot compare all of url)`},
		{long("a"), long("b"), `dns_names: added ["b"], removed ["a"]; hint: changed (too long to show)`},
		{audit.Withheld, one, `before: withheld; after: ` + one + `; client="c"`},
		{one[:20], "", `before: ` + one[:20] + `; client="c"`},
		{"", "", `client="c"`},
	} {
		got := Differences(&audit.Event{Details: audit.Details{
			{Key: audit.BeforeKey, Value: c.before}, {Key: audit.AfterKey, Value: c.after}, {Key: "client", Value: "c"},
		}})
		if strings.Join(got, "; ") != c.want {
			t.Errorf("from %s to %s: got %q, want %q", c.before, c.after, got, c.want)
		}
	}
}
