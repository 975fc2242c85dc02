package attestor

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

func statusOf(uids, groups string) []byte {
	return fmt.Appendf(nil, "Name:\tGroups: 0\nUid:\t%s\nGid:\t5\t5\t5\t5\nGroups:\t%s\n", uids, groups)
}

func TestParseStatusGroups(t *testing.T) {
	const plain = "7\t7\t7\t7"
	for _, c := range []struct {
		uids, groups string
		want         []uint32
		says         string
	}{
		{plain, "4 27 ", []uint32{4, 27}, "<nil>"},
		{plain, "", nil, "<nil>"},
		{plain, "4 x", nil, "not a number"},
		{plain, strings.Repeat("4 ", maxGroups), slices.Repeat([]uint32{4}, maxGroups), "<nil>"},
		{plain, strings.Repeat("4 ", maxGroups) + "9", slices.Repeat([]uint32{4}, maxGroups), "group 9 and higher"},
		{"7\t0\t0\t0", "0", nil, "setuid"},
		{"0\t0\t0\t0", "0", nil, "changed its user"},
	} {
		got, err := parseStatusGroups(statusOf(c.uids, c.groups), 7, 5)
		if !slices.Equal(got, c.want) || !strings.Contains(fmt.Sprint(err), c.says) {
			t.Errorf("%+v: got %v, %v", c, got, err)
		}
	}
	const others = 8 // user and group by number and name, path, hash, unit, and the mark for omitted groups
	if 2*maxGroups+others > identity.MaxSelectors {
		t.Error("the groups do not fit among a workload's selectors")
	}
}

func FuzzParseStatusGroups(f *testing.F) {
	f.Add(statusOf("7\t7\t7\t7", "4 27"))
	f.Add(statusOf("7\t0\t0\t0", "4294967296"))
	f.Fuzz(func(t *testing.T, status []byte) {
		got, err := parseStatusGroups(status, 7, 5)
		if len(got) > maxGroups || err != nil && got != nil && len(got) != maxGroups {
			t.Fatalf("got %v, %v", got, err)
		}
	})
}

func TestOmittedGroupsAreMarked(t *testing.T) {
	a := newAttestor(t, Config{SupplementaryGroups: true})
	for _, changedUser := range []bool{false, true} {
		p := startCaller(t, callerOptions{}).peer()
		if changedUser {
			p.uid++
		}
		w, err := a.Attest(t.Context(), p)
		if err != nil {
			t.Fatal(err)
		}
		if slices.Contains(w.Evidence.Selectors, identity.OmittedGroups) != changedUser {
			t.Errorf("selectors = %q, want the mark for omitted groups: %t", w.Evidence.Selectors, changedUser)
		}
	}
}
