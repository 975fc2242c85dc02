package server_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest/world"
)

// No entry's selectors include the other half's, so only the workload shows that all of them match it.
func TestExamineFindsEntriesThatOverlapPartly(t *testing.T) {
	x := world.NewExamined(t)
	x.SetHealth(world.ThreeSay(nil), nil)
	create := func(i int) string {
		return x.CreateEntry(t, &adminv1.Entry{
			Selectors: []string{"agent:kind:join_token", []string{"unix:uid:1", "unix:gid:1"}[i%2]},
			SpiffeId:  fmt.Sprint("spiffe://example.org/", i),
		}).Id
	}
	surplus := func() []string {
		return slices.DeleteFunc(x.Examine(t), func(f string) bool { return !strings.Contains(f, "running workload") })
	}
	for i := range rpc.MaxIdentities {
		create(i)
	}
	_, cert := x.Agent(t, "a1", "")
	conn := x.Dial(t, cert)
	agent := x.Sync(t, conn)
	agent.Watch(world.Watched(1,
		x.IssueOne(t, conn, &workloadv1.Evidence{Selectors: []string{"unix:gid:1", "unix:uid:1"}})))
	if got := surplus(); len(got) != 0 {
		t.Errorf("at the limit: %q", got)
	}
	last := create(rpc.MaxIdentities)
	if got := surplus(); len(got) != 1 || !strings.HasPrefix(got[0], "warning entries entry "+last) {
		t.Errorf("with entry %s beyond the limit: %q", last, got)
	}
}
