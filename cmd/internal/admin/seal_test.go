package admin

import (
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func TestSealTables(t *testing.T) {
	if got := ranges([]uint32{1, 2, 3, 7, 9, 10}); got != "1-3, 7, 9-10" {
		t.Errorf("ranges: %q", got)
	}
	for want, p := range map[string]*adminv1.SealProgress{
		"Members with the new data key: 1 of 3, waiting for a, c": {
			Phase: "distribute", Done: 1, Total: 3, WaitingFor: []string{"a", "c"}, Detail: "a and c lack it",
		},
		"Members with the new data key: 1 of 3, waiting for b, c": {
			Phase: "distribute", Done: 1, Total: 3, WaitingFor: []string{"b", "c"}, Detail: "waiting for b, c",
		},
		"All members have the new data key. Waiting for the leader to activate it": {
			Phase: "activate", Done: 3, Total: 3,
		},
		"done: everything is sealed":  {Phase: "done", Done: 2, Total: 2, Detail: "everything is sealed"},
		"Values re-encrypted: 1 of 2": {Phase: "reseal", Done: 1, Total: 2},
		"rewrap":                      {Phase: "rewrap"},
	} {
		if got := progressLine(p); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
	tables := sealTables(&adminv1.SealStatusResponse{
		Values: 2, Terms: []*adminv1.SealStatusResponse_Term{{Number: 2, State: "pending", Holders: []string{"a"}}},
		Members: []*adminv1.SealStatusResponse_Member{
			{Id: "a", Kek: "file:/k", Terms: []uint32{1}}, {Id: "b", Problem: "it does not answer"},
		},
	})
	if len(tables) != 3 || tables[0].Rows[0][1] != "pending (held by a)" ||
		tables[1].Rows[1][2] != "it does not answer" {
		t.Errorf("tables: %v", tables)
	}
}
