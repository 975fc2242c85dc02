// Package timed adds histograms with exemplars to package metrics, and serves them in the format that a scraper asks
// for. It is a package of its own so that the agent's binary, which is also every pod's proxy, does not carry it.
package timed

import (
	"net/http"
	"slices"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"countersign.io/countersign/internal/telemetry/metrics"
)

const (
	// exemplarLabel is the name that the request's ID has in an exemplar.
	exemplarLabel = "request_id"
	// maxRequest bounds that ID, in bytes. The library panics at an exemplar of more than 128 characters.
	maxRequest = 64
	// maxAccept bounds the Accept header that is parsed, in bytes. That of Prometheus has about 300.
	maxAccept = 1 << 10
)

// Family is a histogram of a table, with one Histogram for each combination of its labels' values.
type Family struct {
	prometheus.Collector
	// Series is in the order of the values; the last label changes fastest.
	Series []*Histogram
}

// Histogram is one series. Its methods are safe for concurrent use and never wait.
type Histogram struct {
	observer prometheus.Observer
	bounds   []float64
	// sampled holds, for each bucket, the second in which it got its exemplar. An exemplar allocates, so a bucket gets
	// at most one a second. The rare slow request still gets one, because its bucket is another.
	sampled []atomic.Int64
}

// New makes all series of d at once, so that each is there before its first event and none is looked up later.
func New(d metrics.Def) *Family {
	var names []string
	sets := [][]string{nil}
	for _, l := range d.Labels {
		names = append(names, l.Name)
		var longer [][]string
		for _, set := range sets {
			for _, v := range l.Values {
				longer = append(longer, append(slices.Clone(set), v))
			}
		}
		sets = longer
	}
	vec := prometheus.NewHistogramVec(prometheus.HistogramOpts{Name: d.Name, Help: d.Help, Buckets: d.Buckets}, names)
	f := &Family{Collector: vec}
	for _, set := range sets {
		f.Series = append(f.Series, &Histogram{
			observer: vec.WithLabelValues(set...), bounds: d.Buckets, sampled: make([]atomic.Int64, len(d.Buckets)+1),
		})
	}
	return f
}

// Observe counts one event. request is the ID that this process gave its request, or empty.
func (h *Histogram) Observe(took time.Duration, request string) {
	seconds := took.Seconds()
	if request != "" && len(request) <= maxRequest {
		bucket, _ := slices.BinarySearch(h.bounds, seconds)
		last, now := &h.sampled[bucket], time.Now().Unix()
		if was := last.Load(); was != now && utf8.ValidString(request) && last.CompareAndSwap(was, now) {
			exemplar := prometheus.Labels{exemplarLabel: request}
			h.observer.(prometheus.ExemplarObserver).ObserveWithExemplar(seconds, exemplar)
			return
		}
	}
	h.observer.Observe(seconds)
}

// Handler serves m as plain text, unless the Accept header asks for OpenMetrics or protobuf, which have the exemplars.
func Handler(m *metrics.Metrics) http.Handler {
	// A compressor would take a megabyte for each open scrape, on a port that anybody may reach.
	negotiating := promhttp.HandlerFor(m, promhttp.HandlerOpts{EnableOpenMetrics: true, DisableCompression: true})
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if accept := r.Header.Get("Accept"); r.Method != http.MethodGet || accept == "" || len(accept) > maxAccept {
			m.ServeHTTP(w, r)
			return
		}
		negotiating.ServeHTTP(w, r)
	})
}
