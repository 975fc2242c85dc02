// Package metrics exposes numbers in the text format of Prometheus. A process has one table of metrics, and a function
// that reads its state at each scrape. A scrape stores and changes nothing. A client of the port learns only numbers
// and the version: labels come from the table alone, so no name of a workload, a caller or an address can get into one.
package metrics

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
)

// Def declares a metric. With Buckets it is a histogram, which package timed makes. Otherwise a name that ends in
// _total is a counter, and any other a gauge.
type Def struct {
	Name, Help string
	Labels     []Label
	Buckets    []float64 // upper bounds in seconds, ascending
}

// Type returns "histogram", "counter" or "gauge".
func (d *Def) Type() string {
	switch {
	case d.Buckets != nil:
		return "histogram"
	case strings.HasSuffix(d.Name, "_total"):
		return "counter"
	}
	return "gauge"
}

// Label is a label with all the values that it may have.
type Label struct {
	Name   string
	Values []string
}

// Sink takes one value. labels are in the order of the Def.
type Sink func(name string, value float64, labels ...string)

// Metrics answers GET with a process's numbers.
type Metrics struct {
	registry *prometheus.Registry
	log      *slog.Logger
	one      sync.Mutex // a scrape costs memory: the next one waits
}

// New makes the metrics of a table, and those of the Go runtime and of the process. read is called for each scrape,
// from one goroutine at a time; it must not wait for anything. An error means that the table is invalid.
func New(version string, table []Def, read func(Sink), log *slog.Logger,
	histograms ...prometheus.Collector) (*Metrics, error) {
	c := &collector{read: read, defs: map[string]*described{}}
	for _, d := range table {
		if !strings.HasPrefix(d.Name, "countersign_") || d.Help == "" || c.defs[d.Name] != nil {
			return nil, fmt.Errorf(
				"invalid metric %q: it needs a unique name that begins with countersign_, and a help text. This is a "+
					"bug in Countersign",
				d.Name)
		}
		names := make([]string, len(d.Labels))
		for i, l := range d.Labels {
			names[i] = l.Name
		}
		c.defs[d.Name] = &described{def: d, desc: prometheus.NewDesc(d.Name, d.Help, names, nil)}
	}
	build := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "countersign_build_info", Help: "1; the label is the version of the program.",
		ConstLabels: prometheus.Labels{"version": version},
	}, func() float64 { return 1 })
	dropped := prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: "countersign_log_lines_dropped_total", Help: "Log lines that were lost because nobody read them.",
	}, func() float64 { return float64(droppedLines(log)) })
	m := &Metrics{registry: prometheus.NewPedanticRegistry(), log: log}
	for _, c := range append([]prometheus.Collector{
		c, build, dropped, collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}),
	}, histograms...) {
		if err := m.registry.Register(c); err != nil {
			return nil, fmt.Errorf("making the table of metrics: %w", err)
		}
	}
	return m, nil
}

// droppedLines asks a logger of package loglevel. Any other drops nothing.
func droppedLines(log *slog.Logger) uint64 {
	if log != nil {
		if h, ok := log.Handler().(interface{ Dropped() uint64 }); ok {
			return h.Dropped()
		}
	}
	return 0
}

// ServeHTTP responds with all metrics, or with an error if any of them is invalid.
func (m *Metrics) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.Method != http.MethodGet {
		w.Header().Set("Allow", http.MethodGet)
		http.Error(w, "only GET is allowed", http.StatusMethodNotAllowed)
		return
	}
	families, err := m.Gather()
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
	_ = writeText(w, families) // the scraper has gone
}

// WriteText writes what ServeHTTP responds with.
func (m *Metrics) WriteText(w io.Writer) error {
	families, err := m.Gather()
	if err != nil {
		return err
	}
	return writeText(w, families)
}

func writeText(w io.Writer, families []*dto.MetricFamily) error {
	for _, f := range families {
		if _, err := expfmt.MetricFamilyToText(w, f); err != nil {
			return err
		}
	}
	return nil
}

// Gather implements prometheus.Gatherer. The lock is free again before anything is sent, so a slow scraper holds up
// nobody. The cause of an error goes only to the log.
func (m *Metrics) Gather() ([]*dto.MetricFamily, error) {
	m.one.Lock()
	defer m.one.Unlock()
	families, err := m.registry.Gather()
	if err != nil {
		m.log.Error("cannot collect the metrics", "error", err)
		return nil, errors.New("cannot collect the metrics. See the log of this process")
	}
	return families, nil
}

// Time reports t as seconds since 1970. It omits the zero time.
func (s Sink) Time(name string, t time.Time, labels ...string) {
	if !t.IsZero() {
		s(name, float64(t.UnixMilli())/1000, labels...)
	}
}

// Bool is 1 for true.
func Bool(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// described is a metric of the table as the library knows it.
type described struct {
	def  Def
	desc *prometheus.Desc
}

type collector struct {
	read func(Sink)
	defs map[string]*described
}

// Describe implements prometheus.Collector.
func (c *collector) Describe(to chan<- *prometheus.Desc) {
	for _, d := range c.defs {
		to <- d.desc
	}
}

// Collect implements prometheus.Collector.
func (c *collector) Collect(to chan<- prometheus.Metric) {
	c.read(func(name string, value float64, labels ...string) {
		d := c.defs[name]
		if d == nil {
			to <- prometheus.NewInvalidMetric(prometheus.NewInvalidDesc(fmt.Errorf("metric %s is not in the table",
				name)), fmt.Errorf("metric %s is not in the table", name))
			return
		}
		m, err := d.metric(value, labels)
		if err != nil {
			m = prometheus.NewInvalidMetric(d.desc, err)
		}
		to <- m
	})
}

// metric refuses a label that the table does not have: it could be somebody's name.
func (d *described) metric(value float64, labels []string) (prometheus.Metric, error) {
	if len(labels) != len(d.def.Labels) {
		return nil, fmt.Errorf("metric %s has %d labels, not %d", d.def.Name, len(d.def.Labels), len(labels))
	}
	for i, l := range d.def.Labels {
		if !slices.Contains(l.Values, labels[i]) {
			return nil, fmt.Errorf("metric %s has an undeclared value for the label %s. This is a bug in Countersign",
				d.def.Name, l.Name)
		}
	}
	t := prometheus.GaugeValue
	if d.def.Type() == "counter" {
		t = prometheus.CounterValue
	}
	return prometheus.NewConstMetric(d.desc, t, value, labels...)
}
