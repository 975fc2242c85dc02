package push

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

func TestWorkloadsWithSelectors(t *testing.T) {
	entry := &identity.Entry{ID: "e", Revision: 1}
	matching := func([]identity.Selector) ([]*identity.Entry, bool) { return []*identity.Entry{entry}, true }
	h := hubWithoutState(matching, time.Now)
	web := []identity.Selector{"unix:gid:1", "unix:uid:7"}
	db := []identity.Selector{"unix:gid:1", "unix:uid:8"}
	refused := []identity.Selector{"unix:gid:1", "unix:uid:9"}

	for range 2 { // an agent that has reconnected has two streams for a moment
		s, err := h.OpenSession(rpc.Caller{}, "agent", "")
		if err != nil {
			t.Fatal(err)
		}
		for i, sel := range [][]identity.Selector{web, db, refused} {
			holds := []held{{id: entry.ID, revision: entry.Revision}}
			if slices.Equal(sel, refused) {
				holds = nil
			}
			if err := h.setWatch(s, uint64(i), sel, holds); err != nil {
				t.Fatal(err)
			}
		}
	}

	type lists = [][]identity.Selector
	for name, c := range map[string]struct{ asked, want lists }{
		"one workload":       {lists{{"unix:uid:7"}}, lists{web}},
		"lists that overlap": {lists{{"unix:uid:7"}, {"unix:gid:1"}}, lists{web, db}},
		"an empty list":      {lists{{}}, lists{web, db}},
		"no workload":        {lists{{"unix:gid:2", "unix:uid:7"}}, nil},
		"a refused workload": {lists{refused}, nil},
	} {
		got := h.WorkloadsWith(c.asked)
		slices.SortFunc(got, slices.Compare)
		if fmt.Sprint(got) != fmt.Sprint(c.want) {
			t.Errorf("%s: workloads = %v, want %v", name, got, c.want)
		}
	}
}
