package admin

import (
	"context"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// busyCluster has a leader that is at index 10 at first, and goes on writing. Each status takes the next index of ca-2
// from applied, and the last one repeats. Zero means that ca-2 is unreachable.
type busyCluster struct {
	adminv1.AdminClient
	applied []uint64
	asked   int
}

func (c *busyCluster) ClusterStatus(context.Context, *adminv1.Empty,
	...grpc.CallOption) (*adminv1.ClusterStatusResponse, error) {
	if len(c.applied) == 0 {
		return nil, context.DeadlineExceeded
	}
	st := &adminv1.ClusterStatusResponse{Members: []*adminv1.ClusterStatusResponse_Member{
		{Id: "ca-1", AppliedIndex: uint64(10 + c.asked)},
		{Id: "ca-2", AppliedIndex: c.applied[min(c.asked, len(c.applied)-1)]},
	}}
	c.asked++
	return st, nil
}

func TestBanNamesMembersThatLackIt(t *testing.T) {
	for name, c := range map[string]struct {
		applied []uint64
		want    string
	}{
		"up to date":  {[]uint64{10}, "^$"},
		"catching up": {[]uint64{8, 9, 10}, "^$"},
		"lagging":     {[]uint64{9}, "^member ca-2 is lagging"},
		"unreachable": {[]uint64{0}, "^member ca-2 is unreachable"},
		"no status":   {nil, "^the ban is stored, but"},
	} {
		synctest.Test(t, func(t *testing.T) {
			got := strings.Join(awaitBan(t.Context(), &busyCluster{applied: c.applied}), "\n")
			if !regexp.MustCompile(c.want).MatchString(got) {
				t.Errorf("%s: the warnings are %q, want %s", name, got, c.want)
			}
			if strings.Contains(got, "stop") != (name == "unreachable") {
				t.Errorf("%s: the warnings are %q, want only an unreachable member to be stopped", name, got)
			}
		})
	}
}
