package agent

import (
	"maps"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"countersign.io/countersign/internal/telemetry/metrics"
)

var firstSVID = metrics.Def{
	Name:    "countersign_agent_first_svid_duration_seconds",
	Buckets: []float64{.001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30},
	Help: "Time from the attested call of a workload without an X.509-SVID until it has one. " +
		"Renewals, refusals and calls that failed do not count.",
}

// firstSVIDs is the agent's only histogram. It does not use package timed, because the library's histogram would make
// the agent's binary bigger, and that is also every pod's proxy.
type firstSVIDs struct {
	mu     sync.Mutex
	count  uint64
	sum    time.Duration
	atMost map[float64]uint64 // by the upper bound of each bucket
}

func newFirstSVIDs() *firstSVIDs {
	h := &firstSVIDs{atMost: map[float64]uint64{}}
	for _, bound := range firstSVID.Buckets {
		h.atMost[bound] = 0
	}
	return h
}

// observe is agent.Config.FirstSVID.
func (h *firstSVIDs) observe(took time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.count, h.sum = h.count+1, h.sum+took
	for _, bound := range firstSVID.Buckets {
		if took.Seconds() <= bound {
			h.atMost[bound]++
		}
	}
}

func (h *firstSVIDs) collector() prometheus.Collector {
	desc := prometheus.NewDesc(firstSVID.Name, firstSVID.Help, nil, nil)
	return prometheus.CollectorFunc(func(to chan<- prometheus.Metric) {
		h.mu.Lock()
		now := prometheus.MustNewConstHistogram(desc, h.count, h.sum.Seconds(), maps.Clone(h.atMost))
		h.mu.Unlock()
		to <- now
	})
}
