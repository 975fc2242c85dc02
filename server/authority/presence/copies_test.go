package presence

import (
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/checks"
)

func TestClonesCountSeparately(t *testing.T) {
	process := func(instance string, sequence uint64) livesvids.Party {
		return livesvids.Party{
			ID: "a", Connected: true, Instance: instance, Hostname: "vm-" + instance, Sequence: sequence, SVIDs: 1,
		}
	}
	for name, c := range map[string]struct {
		parties  []livesvids.Party
		sequence uint64
		svids    uint32
		named    string
	}{
		"it has moved":    {[]livesvids.Party{process("x", 4), process("x", 5)}, 5, 1, ""},
		"it has left one": {[]livesvids.Party{{ID: "a"}, process("x", 5)}, 5, 1, ""},
		"an older member": {[]livesvids.Party{process("", 4), process("x", 5)}, 5, 1, ""},
		"clones": {
			[]livesvids.Party{process("x", 3), process("y", 4), {ID: "a"}, process("x", 5), process("z", 5)}, 4, 3,
			"vm-y",
		},
	} {
		census := Result{Parties: map[string]livesvids.Party{}}
		for _, p := range c.parties {
			census.Reports = append(census.Reports, Report{Parties: []livesvids.Party{p}})
		}
		census.combine()
		if p := census.Parties["a"]; p.Sequence != c.sequence || p.SVIDs != c.svids {
			t.Errorf("%s: party = %+v, want sequence %v and %v SVIDs", name, p, c.sequence, c.svids)
		}
		var x checks.Report
		examineCopies(&x, Result{}, census) // seen only once
		examineCopies(&x, census, census)
		if len(x.Findings) != min(len(c.named), 1) || !strings.Contains(fmt.Sprint(x.Findings), c.named) {
			t.Errorf("%s: the findings are %v", name, x.Findings)
		}
	}
}
