package console

import (
	"context"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// The size of a chart, in the units of its viewBox. Each minute is one bar.
const barWidth, chartHeight = 5, 48

type overviewActivity struct {
	*adminv1.Activity
	Charts []chart
}

// A chart shows a count for each minute of the last hour.
type chart struct {
	Class, Title  string
	Total, Peak   uint64
	Width, Height int
	Bars          []bar // only of the minutes with a count
}

type bar struct {
	X, Y, Width, Height int
	Start               time.Time
	Count               uint64
}

func loadOverviewActivity(ctx context.Context, r request) (any, error) {
	res, err := adminv1.NewLiveClient(r.conn).GetActivity(ctx, &adminv1.GetActivityRequest{})
	return overviewActivity{res, []chart{
		newChart("issued", "SVIDs issued", res.GetMinutes(), (*adminv1.Activity_Minute).GetIssued),
		newChart("refused", "Denied or rejected requests", res.GetMinutes(), (*adminv1.Activity_Minute).GetRefused),
	}}, err
}

func newChart(class, title string, minutes []*adminv1.Activity_Minute,
	count func(*adminv1.Activity_Minute) uint64) chart {
	c := chart{Class: class, Title: title, Width: max(len(minutes), 1) * barWidth, Height: chartHeight}
	for _, m := range minutes {
		c.Total, c.Peak = c.Total+count(m), max(c.Peak, count(m))
	}
	for i, m := range minutes {
		if n := count(m); n > 0 {
			height := max(2, int(float64(n)/float64(c.Peak)*chartHeight)) // a single event must be visible
			c.Bars = append(c.Bars, bar{i * barWidth, chartHeight - height, barWidth - 1, height, m.Start.AsTime(), n})
		}
	}
	return c
}
