package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/internal/telemetry/metrics/timed"
)

// scrapeEvery is the interval that the share of the scrapes assumes.
const scrapeEvery = 15 * time.Second

// telemetry measures a scrape, and what metrics cost the cheapest issuance. They cannot be switched off, and 2 % would
// drown in the noise between two runs. So the share is a product: the member's own count of observations for each
// issuance, times the cost of one in this process.
func (b *bench) telemetry(ctx context.Context, s *stage) error {
	leader, err := s.leader(ctx)
	if err != nil {
		return err
	}
	m := s.c.Members[leader]
	tokens, err := s.pods(knownPods)
	if err != nil {
		return err
	}
	load, err := newIssueLoad(tokens)
	if err != nil {
		return err
	}
	conns, stop, err := s.callers(ctx, leader, callers)
	if err != nil {
		return err
	}
	defer stop()
	var w work
	var before, after string
	for range 2 { // the first round fills the member's cache of tokens
		if before, err = scrape(ctx, m.Health); err != nil {
			return err
		}
		w, err = perOp(ctx, m.PID(), 2*time.Second, conns, 1,
			func(ctx context.Context, c workloadv1.WorkloadClient) error { return load.jwt(ctx, c) })
		if err != nil {
			return err
		}
	}
	var took []float64
	scrapes, err := perOp(ctx, m.PID(), 2*time.Second, []string{m.Health}, 1,
		func(ctx context.Context, address string) (err error) {
			start := time.Now()
			after, err = scrape(ctx, address)
			took = append(took, ms(time.Since(start)))
			return err
		})
	if err != nil {
		return err
	}
	each, one := (observations(after)-observations(before))/float64(w.n), observationCost()
	share := 100 * (each*one + scrapes.cost/(scrapeEvery.Seconds()*w.rate)) / w.cost
	b.sample("Telemetry", w.n, share, "%", one, "us/observation")
	r := b.result("telemetry")
	r.add(check{got: share, bar: 2, moonshot: 0.5}, "%.2f %%", share)
	r.note("%.1f observations of %.2f us for an SVID of %.0f us, %.0f a second, and a scrape every %v; computed from "+
		"these, since metrics cannot be switched off", each, one, w.cost, w.rate, scrapeEvery)
	times := spreadOf(took)
	b.sample("Scrape", scrapes.n, times.p50, "p50-ms", scrapes.cost, "cpu-us/op")
	r = b.result("scrape")
	r.add(check{got: times.p50, bar: 10, moonshot: 3}, "p50 %.1f ms", times.p50)
	r.note("%d KiB of OpenMetrics, %.1f ms (%s) of the member's CPU", len(after)>>10, scrapes.cost/1000,
		sigs(scrapes.cost, scrapes.signature))
	return nil
}

// scrape asks as Prometheus does.
func scrape(ctx context.Context, address string) (string, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/metrics", nil)
	if err != nil {
		return "", err
	}
	req.Header.Set("Accept", "application/openmetrics-text;version=1.0.0")
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return "", err
	}
	defer res.Body.Close()
	page, err := io.ReadAll(res.Body)
	if err == nil && res.StatusCode != http.StatusOK {
		err = fmt.Errorf("scraping %s: %s", address, res.Status)
	}
	return string(page), err
}

// observations adds up the counts of a member's histograms.
func observations(page string) (sum float64) {
	for line := range strings.Lines(page) {
		if f := strings.Fields(line); len(f) == 2 && strings.HasPrefix(f[0], "countersign_") &&
			strings.Contains(f[0], "_duration_seconds_count") {
			n, _ := strconv.ParseFloat(f[1], 64)
			sum += n
		}
	}
	return sum
}

// observationCost returns the microseconds of one observation with its readings of the clock.
func observationCost() float64 {
	h := timed.New(metrics.Def{Name: "bench", Buckets: prometheus.ExponentialBuckets(0.00025, 2, 15)}).Series[0]
	const n = 1_000_000
	begin := time.Now()
	for range n {
		start := time.Now()
		h.Observe(time.Since(start), "AAAAAAAAAA-1")
	}
	return us(time.Since(begin)) / n
}
