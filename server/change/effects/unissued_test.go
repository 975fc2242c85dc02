package effects

import (
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/store"
)

func TestAllowsOfUnissuedIDs(t *testing.T) {
	const issued = "entry db db k8s:ns:a; "
	for name, c := range map[string]struct {
		records string
		scope   identity.Pattern
		want    string // the name that the only notice has; empty: there must be none
	}{
		"a caller":                 {records: "rule r allow web db", want: "web"},
		"a destination":            {records: "rule r allow db web", want: "web"},
		"a pattern":                {records: "rule r allow old/* db", want: "old/*"},
		"a policy":                 {records: "policy shop/ web allow read", want: "web"},
		"an expired entry":         {records: "entry e web k8s:ns:b 1m; rule r allow web db", want: "web"},
		"an entry":                 {records: "entry e web k8s:ns:b; rule r allow web db"},
		"an entry below a pattern": {records: "entry e old/web k8s:ns:b; rule r allow old/* db"},
		"a template":               {records: "entry e apps/{k8s:sa} k8s:ns:b; rule r allow apps/web db"},
		"a default ID":             {records: "cluster main /ns/{k8s:ns}/sa/{k8s:sa}; rule r allow ns/a/sa/b db"},
		"a deny":                   {records: "rule r deny web db; policy shop/ web deny read"},
		"the trust domain":         {records: "rule r allow * db"},
		"another trust domain":     {records: "rule r allow spiffe://other.org/web db"},
		"people":                   {records: "rule r allow countersign/person/* db"},
		"within the scope":         {records: "rule r allow web web", scope: home + "web", want: "web"},
		"outside the scope":        {records: "rule r allow web db", scope: home + "db", want: "web"},
		"another team's allow":     {records: "rule r allow web db", scope: home + "web"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, store.Level, strings.Split(issued+c.records, "; ")...)
			w.now = w.now.Add(time.Hour)
			ctx := t.Context()
			if c.scope != "" {
				ctx = scope.With(ctx, scope.Set{{Name: "team", IDs: []identity.Pattern{c.scope}}})
			}

			var report checks.Report
			w.ExamineRules(ctx, &report)
			w.ExaminePolicies(ctx, &report)
			var got []string
			for _, f := range report.Findings {
				if strings.Contains(f.What, "inherits this access") {
					got = append(got, f.Severity+": "+f.What)
				}
			}

			if c.want == "" && len(got) > 0 {
				t.Errorf("findings = %q, want none", got)
			}
			if c.want != "" && (len(got) != 1 || !strings.HasPrefix(got[0], checks.Notice) ||
				!strings.Contains(got[0], "allows "+home+c.want+", which no entry")) {
				t.Errorf("findings = %q, want one notice about %s", got, c.want)
			}
		})
	}
}

func TestAllowBeforeItsEntryHasNoWarning(t *testing.T) {
	w := newWorld(t, store.Level)
	for _, r := range w.reports(t.Context(), w.change("rule r allow web db"), w.change("policy shop/ web allow read")) {
		if len(r.Warnings) > 0 {
			t.Errorf("warnings = %v, want none, because they would stop --strict", r.Warnings)
		}
	}
}
