package main

import (
	"context"
	"fmt"
	"math"
	"runtime/debug"
	"strconv"
	"strings"
)

const fleetPeakKey = "fleet-peak"

// fleetPeak runs those steps of the worst day that load one member most, with the largest fleet.
func (b *bench) fleetPeak(ctx context.Context) error {
	var plan dayPlan
	if err := plan.limitMemory(chartMemory); err != nil {
		b.say("NOT MEASURED: %s needs cgroups, which usually need root: %v", fleetPeakKey, err)
		return nil
	}
	defer debug.SetGCPercent(debug.SetGCPercent(300)) // as in measureDays
	agents := b.n(fleetAgents, 20)
	o := b.runDay(ctx, plan.groups, agents*perNode, agents, 1, "create", "start", "member", "restart", "taint")
	if o.err != nil {
		return o.err
	}
	b.sample("FleetPeak", o.workloads, o.peak.Anon, "anon-MiB", o.peak.Peak, "rss-MiB", o.slowestAudit, "audit-s")
	r := b.result(fleetPeakKey)
	r.add(check{got: o.peak.Anon, bar: 500}, "%s", peakOf(o.peak))
	r.add(check{got: o.slowestAudit, bar: 1}, "slowest audit write: %s", atMost(o.slowestAudit))
	return nil
}

// slowestOf returns the bound of a histogram's highest bucket that has an observation, which may be infinite. It
// returns 0 if there is none.
func slowestOf(page, histogram string) (bound float64) {
	var below float64
	for line := range strings.Lines(page) {
		rest, ok := strings.CutPrefix(line, histogram+`_bucket{le="`)
		if !ok {
			continue
		}
		upper, rest, _ := strings.Cut(rest, `"}`)
		var count float64
		if _, err := fmt.Sscan(rest, &count); err != nil || count == below {
			continue
		}
		if le, err := strconv.ParseFloat(upper, 64); err == nil {
			bound, below = le, count
		}
	}
	return bound
}

// atMost shows a result of slowestOf.
func atMost(seconds float64) string {
	if math.IsInf(seconds, 1) {
		return "above the metric's range"
	}
	return fmt.Sprintf("at most %v s", seconds)
}
