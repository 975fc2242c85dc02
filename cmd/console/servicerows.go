package console

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// A serviceRow adds up the calls to one destination.
type serviceRow struct {
	Name                          string
	Requests, Connections, Denied uint64 // connections only where requests are not counted
	Responses                     identity.Responses
	Period                        time.Duration // that the rate is for

	first time.Time
}

func (s *serviceRow) add(t *identity.Traffic) {
	if s.first.IsZero() || t.First.Before(s.first) {
		s.first = t.First
	}
	count := &s.Connections
	switch {
	case t.Kind == identity.TrafficOpen, t.Parsed && !t.Denied:
		return
	case t.Denied:
		count = &s.Denied
	case t.Kind == identity.TrafficRequest:
		count = &s.Requests
	}
	*count = min(*count+t.Count, identity.MaxTrafficCount)
	s.Responses.Add(&t.Responses)
}

// serviceRows returns the destinations of the arrows that are shown, sorted by name. A rate begins with the service's
// first call, so that one which has just started does not look idle.
func (g *serviceGraph) serviceRows(now time.Time) []*serviceRow {
	shown := map[string]*serviceRow{}
	for _, a := range g.Arrows {
		if s := g.byDestination[a.To]; s != nil {
			s.Period = min(max(now.Sub(s.first), time.Minute), g.Since)
			shown[a.To] = s
		}
	}
	return slices.SortedFunc(maps.Values(shown), func(a, b *serviceRow) int { return cmp.Compare(a.Name, b.Name) })
}

// Rate writes a count for the unit of time in which it is at least one. It never extrapolates to an hour, because three
// calls in five minutes would then read as dozens.
func (s *serviceRow) Rate(count uint64) string {
	perSecond := float64(count) / s.Period.Seconds()
	switch {
	case count == 0:
		return "–"
	case perSecond >= 1:
		return roughly(perSecond) + "/s"
	case perSecond*60 >= 1:
		return roughly(perSecond*60) + "/min"
	case s.Period < time.Hour:
		return number(count) + " in " + roughDuration(s.Period)
	}
	return roughly(perSecond*3600) + "/h"
}

// roughly keeps one decimal of a small number.
func roughly(x float64) string {
	if x < 10 {
		return fmt.Sprintf("%.1f", x)
	}
	return number(uint64(math.Round(x)))
}

// Success returns the percentage of the responses that did not fail. It rounds down, so one failure is not 100.
func (s *serviceRow) Success() float64 {
	total := s.Responses.Total()
	return math.Floor(1000*float64(total-s.Responses.Failed)/float64(max(total, 1))) / 10
}

// Latency writes a percentile of the time until the response.
func (s *serviceRow) Latency(percentile int) string {
	d := s.Responses.Quantile(float64(percentile) / 100)
	switch {
	case s.Responses.Total() == 0:
		return "–"
	case d >= identity.LatencyBounds[len(identity.LatencyBounds)-1]:
		return "≥ " + roughDuration(d)
	case d >= time.Second:
		return roughly(d.Seconds()) + " s"
	}
	return roughly(d.Seconds()*1000) + " ms"
}
