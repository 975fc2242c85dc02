package console

import (
	"fmt"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func TestOneRowForEachChange(t *testing.T) {
	type records = []*adminv1.Event
	record := func(request, outcome string, subjects ...string) *adminv1.Event {
		return &adminv1.Event{Action: "admin.create_token", RequestId: request, Outcome: outcome, Subjects: subjects}
	}
	part := func(outcome, part string) *adminv1.Event {
		e := record("R", outcome)
		e.Details = map[string]string{"part": part}
		return e
	}
	elsewhere := record("R", "attempted")
	elsewhere.Member = "m2"
	for name, c := range map[string]struct {
		newestFirst records
		want        string // the numbers of each row's records
	}{
		"a new ID":        {records{record("R", "ok", "a", "ID"), record("R", "attempted", "a")}, "[[2 1]]"},
		"a failure":       {records{record("R", "failed", "a"), record("R", "attempted", "a")}, "[[2 1]]"},
		"a placeholder":   {records{record("R", "ok", "ID"), record("R", "attempted", "join token")}, "[[2 1]]"},
		"another request": {records{record("S", "ok"), record("R", "attempted")}, "[[2] [1]]"},
		"another member":  {records{record("R", "ok"), elsewhere}, "[[2] [1]]"},
		"no request":      {records{record("", "ok"), record("", "attempted")}, "[[2] [1]]"},
		"two outcomes":    {records{record("R", "failed"), record("R", "ok")}, "[[2] [1]]"},
		"an apply that lacks an outcome": {
			records{record("R", "ok", "a"), record("R", "attempted", "b"), record("R", "attempted", "a")},
			"[[3 1] [2]]",
		},
		"a large change": {records{
			part("ok", "2 of 2"), part("ok", "1 of 2"), part("attempted", "2 of 2"), part("attempted", "1 of 2"),
			record("Q", "ok"),
		}, "[[5 4 3 2] [1]]"},
	} {
		for i, e := range c.newestFirst {
			e.Seq = uint64(len(c.newestFirst) - i)
		}
		var got [][]uint64
		for _, row := range eventRows(c.newestFirst) {
			var numbers []uint64
			for _, e := range row.Records {
				numbers = append(numbers, e.Seq)
			}
			got = append(got, numbers)
		}
		if fmt.Sprint(got) != c.want {
			t.Errorf("%s: got the rows %v, want %s", name, got, c.want)
		}
	}
}
