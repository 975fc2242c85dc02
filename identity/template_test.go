package identity

import "testing"

func TestFillMarksWhatExpandRejects(t *testing.T) {
	template, err := ParseTemplate("/{k8s:ns}/sa-{k8s:sa}/{k8s:ns}")
	if err != nil {
		t.Fatal(err)
	}
	for _, row := range []struct {
		sel     []Selector
		want    string
		expands bool
	}{
		{[]Selector{"k8s:ns:a", "k8s:sa:b"}, "/a/sa-b/a", true},
		{[]Selector{"k8s:ns:a"}, "/a/sa-?/a", false},
		{[]Selector{"k8s:ns:a", "k8s:sa:b", "k8s:sa:c"}, "/a/sa-?/a", false},
		{[]Selector{"k8s:ns:a/b", "k8s:sa:b"}, "/?/sa-b/?", false},
		{[]Selector{"k8s:ns:..", "k8s:sa:b"}, "/?/sa-b/?", false},
	} {
		if got := template.Fill(row.sel, "?"); got != row.want {
			t.Errorf("Fill(%q) = %q, want %q", row.sel, got, row.want)
		}
		if got, err := template.Expand(row.sel); (err == nil) != row.expands || (err == nil && got != row.want) {
			t.Errorf("Expand(%q) = %q, %v, want success: %t", row.sel, got, err, row.expands)
		}
	}
}
