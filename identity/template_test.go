package identity

import (
	"errors"
	"strings"
	"testing"
)

func TestFillMarksWhatExpandRejects(t *testing.T) {
	template, err := ParseTemplate("/{k8s:ns}/sa-{k8s:sa}/{k8s:ns}")
	if err != nil {
		t.Fatal(err)
	}
	for _, row := range []struct {
		sel         []Selector
		want, fault string
	}{
		{[]Selector{"k8s:ns:a", "k8s:sa:b"}, "/a/sa-b/a", ""},
		{[]Selector{"k8s:ns:a"}, "/a/sa-?/a", "has 0 values for {k8s:sa}"},
		{[]Selector{"k8s:ns:a", "k8s:sa:b", "k8s:sa:c"}, "/a/sa-?/a", "has 2 values for {k8s:sa}"},
		{[]Selector{"k8s:ns:a/b", "k8s:sa:b"}, "/?/sa-b/?", `{k8s:ns} is "a/b", which is not valid`},
		{[]Selector{"k8s:ns:..", "k8s:sa:b"}, "/?/sa-b/?", `{k8s:ns} is "..", which is not valid`},
		{nil, "/?/sa-?/?", "has 0 values for {k8s:ns}"},
	} {
		if got, _ := template.Fill(row.sel, "?"); got != row.want {
			t.Errorf("Fill(%q) = %q, want %q", row.sel, got, row.want)
		}

		got, err := template.Expand(row.sel)
		if row.fault == "" {
			if got != row.want || err != nil {
				t.Errorf("Expand(%q) = %q, %v, want %q", row.sel, got, err, row.want)
			}
		} else if got != "" || !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), row.fault) {
			t.Errorf("Expand(%q) = %q, %v, want only an error with %q", row.sel, got, err, row.fault)
		}
	}
}
