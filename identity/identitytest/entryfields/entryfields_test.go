package entryfields

import (
	"reflect"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

func TestProblems(t *testing.T) {
	allButHint := func(f reflect.StructField) bool { return f.Name != "Hint" }
	for _, c := range []struct {
		exempt Exempt
		want   string
	}{
		{Exempt{"Hint": "why"}, ""},
		{nil, "Hint is not covered: handle it, or exempt it with a reason"},
		{Exempt{"Hint": ""}, "Hint is exempt without a reason"},
		{Exempt{"Hint Admin": "why"}, "Admin is covered, so remove its exemption"},
		{Exempt{"Hint Gone": "why"}, "Gone is exempt, but an entry has no such field"},
	} {
		if got := strings.Join(problems(c.exempt, allButHint), "\n"); got != c.want {
			t.Errorf("with %v, the problems are %q, want %q", c.exempt, got, c.want)
		}
	}
}

func TestEveryFieldChanges(t *testing.T) {
	Observed(t, nil, func(e *identity.Entry) any { return *e })
}
