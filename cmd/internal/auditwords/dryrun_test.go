package auditwords

import (
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func TestDryRunReadsAsOne(t *testing.T) {
	for _, c := range []struct{ dry, outcome, want string }{
		{"false", "ok", "deleted"},
		{"true", "ok", "made a dry run to delete"},
		{"true", "attempted", "started to make a dry run to delete"},
		{"true", "refused", "could not make a dry run to delete"},
	} {
		got := OfEvent(&adminv1.Event{
			Action: "admin.delete_federation", Outcome: c.outcome, Subjects: []string{"partner.org"},
			Details: map[string]string{"dry_run": c.dry},
		})
		if want := "a caller " + c.want + " federation partner.org"; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
