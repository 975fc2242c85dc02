package main

import (
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func TestSealTables(t *testing.T) {
	if got := ranges([]uint32{1, 2, 3, 7, 9, 10}); got != "1-3, 7, 9-10" {
		t.Errorf("ranges: %q", got)
	}
	for want, p := range map[string]*adminv1.SealProgress{
		"distribute 1/3 (waiting for b, c)": {Phase: "distribute", Done: 1, Total: 3, WaitingFor: []string{"b", "c"}},
		"distribute 1/3: waiting for b, c":  {Phase: "distribute", Done: 1, Total: 3, WaitingFor: []string{"b", "c"}, Detail: "waiting for b, c"},
		"done 2/2: everything is sealed":    {Phase: "done", Done: 2, Total: 2, Detail: "everything is sealed"},
		"rewrap":                            {Phase: "rewrap"},
	} {
		if got := progressLine(p); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
	tables := sealTables(&adminv1.SealStatusResponse{Values: 2, Terms: []*adminv1.SealStatusResponse_Term{{Number: 2, State: "pending", Holders: []string{"a"}}},
		Members: []*adminv1.SealStatusResponse_Member{{Id: "a", Kek: "file:/k", Terms: []uint32{1}}, {Id: "b", Problem: "it does not answer"}}})
	if len(tables) != 3 || tables[0].Rows[0][1] != "pending (held by a)" || tables[1].Rows[1][2] != "it does not answer" {
		t.Errorf("tables: %v", tables)
	}
}

func TestSealDropCommand(t *testing.T) {
	s := newSide(t, "example.org", "")
	s.until("the first data key is on record", func() bool {
		out, _ := s.run(0, "", "seal", "status")
		return strings.Contains(out, "active")
	})
	s.run(0, "", "seal", "rotate")
	s.run(0, "", "seal", "rotate")
	if out, notes := s.run(0, "", "seal", "drop", "--dry-run"); !strings.Contains(out+notes, "data key 1 would be dropped") {
		t.Errorf("a dry run: %s%s", out, notes)
	}
	if out, notes := s.run(0, "", "seal", "drop", "--timeout", "30s"); !strings.Contains(out+notes, "1-2") {
		t.Errorf("dropping: %s%s", out, notes)
	}
}
