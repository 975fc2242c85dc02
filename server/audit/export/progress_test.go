package export

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
)

// progressReports collects the years that a stream says it has reached.
type progressReports struct {
	grpc.ServerStream
	ctx   context.Context
	years []int
}

func (p *progressReports) Context() context.Context { return p.ctx }

func (p *progressReports) Send(m *adminv1.ClusterRecords) error {
	if m.Reached != nil {
		p.years = append(p.years, m.Reached.AsTime().Year())
	}
	return nil
}

func TestLongQueryReportsTheSlowestMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, "a", "b")
		c.mint("a1 b1")
		ask := func() []int {
			stream := &progressReports{ctx: t.Context()}
			if err := c.members["a"].QueryCluster(&adminv1.AuditQuery{}, stream); err != nil {
				t.Fatal(err)
			}
			return slices.Compact(stream.years)
		}
		if years := ask(); len(years) > 0 {
			t.Errorf("a short query reported the years %v, want none", years)
		}

		// Each member reads a year in a little more than a second, and member a begins ten years later.
		for id, first := range map[string]int{"a": 1990, "b": 1980} {
			c.members[id].cfg.Audit = queryFunc(func(_ context.Context, q audit.Query, _ func([]byte) error) error {
				for year := first; year < first+3; year++ {
					time.Sleep(heartbeat + time.Duration(first)*time.Microsecond)
					*q.Reached = time.Date(year, 1, 1, 0, 0, 0, 0, time.UTC)
					if err := q.Progress(false); err != nil {
						return err
					}
				}
				return nil
			})
		}
		// Member b ends first, so the last report is that of member a.
		if years, want := ask(), []int{1980, 1981, 1982, 1992}; !slices.Equal(years, want) {
			t.Errorf("a long query reported the years %v, want %v", years, want)
		}
	})
}
