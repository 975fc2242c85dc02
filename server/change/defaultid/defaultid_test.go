package defaultid

import (
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

func TestAdd(t *testing.T) {
	// Each entry is its ID, followed by its value of KeepDefault after a colon.
	for _, c := range []struct{ entries, want string }{
		{"", "default"},
		{"a", "a"},
		{"a b:last", "a b default"},
		{"a:last b:first", "default a b"},
		{"a:first default", "a default"},
	} {
		var entries []*identity.Entry
		for word := range strings.FieldsSeq(c.entries) {
			id, keep, _ := strings.Cut(word, ":")
			entries = append(entries, &identity.Entry{SPIFFEID: id, KeepDefault: keep})
		}

		if got := Add(entries, func() *identity.Entry { return nil }); !slices.Equal(got, entries) {
			t.Errorf("without a default, the entries %q became %v, want no change", c.entries, got)
		}

		var got []string
		for _, e := range Add(entries, func() *identity.Entry { return &identity.Entry{SPIFFEID: "default"} }) {
			got = append(got, e.SPIFFEID)
		}
		if strings.Join(got, " ") != c.want {
			t.Errorf("the entries %q became %q, want %q", c.entries, got, c.want)
		}
	}
}
