package controller

import (
	"cmp"
	"slices"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// A resource with the operator In has an entry for each value. If an edit made them trade places, the pods of one
// would lose their ID between the two writes.
func TestEditedEntriesKeepTheirPods(t *testing.T) {
	for _, row := range []struct{ stored, wanted, ids string }{
		{"b a", "a,old b,old", "a b"},
		{"b,old a,old", "a b", "a,old b,old"},
		{"b", "a,old b,old", "new b"},
		{"b a", "c a,old", "b a"},
	} {
		var have []*identity.Entry
		for text := range strings.FieldsSeq(row.stored) {
			e := &identity.Entry{ID: text}
			for s := range strings.SplitSeq(text, ",") {
				e.Selectors = append(e.Selectors, identity.Selector(s))
			}
			have = append(have, e)
		}
		var want []*adminv1.Entry
		for text := range strings.FieldsSeq(row.wanted) {
			want = append(want, &adminv1.Entry{Selectors: strings.Split(text, ",")})
		}

		writes, surplus := pairEntries(have, want)
		var ids []string
		for _, e := range want {
			ids = append(ids, cmp.Or(e.Id, "new"))
		}
		if !slices.Equal(ids, strings.Fields(row.ids)) || len(writes) != len(want) || len(surplus) > 0 {
			t.Errorf("%q: got the entries %q, %d writes and %d deletions", row, ids, len(writes), len(surplus))
		}
	}
}
