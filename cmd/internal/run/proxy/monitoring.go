package proxy

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/internal/telemetry/health"
	"countersign.io/countersign/internal/telemetry/metrics"
)

// Monitoring holds the flags of the two optional ports.
type Monitoring struct {
	Health  string   // plain HTTP: /live, /ready, and /metrics without names
	Metrics string   // mutual TLS: /metrics by service
	Readers []string // patterns of the IDs that may use Metrics

	health, metrics address
	readers         []identity.Pattern
}

func (m *Monitoring) parse() (err error) {
	if (m.Metrics == "") != (len(m.Readers) == 0) {
		return errors.New(
			"--metrics and --metrics-reader (the SPIFFE IDs that may scrape) must be used together. For " +
				"unauthenticated metrics without service names, use --health")
	}
	if m.health, err = parseListen(m.Health); err != nil && m.Health != "" {
		return fmt.Errorf("--health: %w", err)
	}
	if m.metrics, err = parseListen(m.Metrics); err != nil && m.Metrics != "" {
		return fmt.Errorf("--metrics: %w", err)
	}
	for _, s := range m.Readers {
		p, err := identity.ParsePattern(s)
		if err != nil {
			return fmt.Errorf("--metrics-reader: %w", err)
		}
		m.readers = append(m.readers, p)
	}
	return nil
}

func (m *Monitoring) authorize(id spiffeid.ID) error {
	if !slices.ContainsFunc(m.readers, func(p identity.Pattern) bool { return p.Matches(id.String()) }) {
		return fmt.Errorf("%s is not allowed by --metrics-reader", id)
	}
	return nil
}

func (s *Service) openMonitoring(m *Monitoring, version string) error {
	if m.Health != "" {
		totals, err := metrics.New(version, metricsTable(), s.readTotals, s.log)
		if err != nil {
			return err
		}
		l, err := s.bind(&route{flag: "--health", listen: m.health})
		if err != nil {
			return err
		}
		s.ports = append(s.ports, func(ctx context.Context) error {
			return health.Serve(ctx, l, s.ready, totals, s.notes)
		})
	}
	if m.Metrics != "" {
		l, err := s.bind(&route{flag: "--metrics", listen: m.metrics})
		if err != nil {
			return err
		}
		l = tls.NewListener(l, s.proxy.ServerTLS(m.authorize))
		s.ports = append(s.ports, func(ctx context.Context) error { return s.serveByService(ctx, l) })
	}
	return nil
}

// debugSource makes its metrics only when they are asked for, because a proxy without a health port has none.
func (s *Service) debugSource(c *Config) diagnostics.Source {
	notes, version := []func() []string{s.notes}, c.Version
	if s.pod != nil {
		notes = append(notes, s.pod.directory.Notes, s.pod.network.notes)
	}
	return diagnostics.Source{
		Program: "proxy", Version: version, Settings: c.Settings, Ready: s.ready, Notes: notes,
		Metrics: func(w io.Writer) error {
			totals, err := metrics.New(version, metricsTable(), s.readTotals, s.log)
			if err != nil {
				return err
			}
			return totals.WriteText(w)
		},
	}
}

// serveByService answers one request on each connection, so that a reader needs a valid SVID for every scrape.
func (s *Service) serveByService(ctx context.Context, l net.Listener) error {
	registry := prometheus.NewRegistry()
	if err := registry.Register(prometheus.CollectorFunc(s.collectByService)); err != nil {
		return fmt.Errorf("registering the metrics: %w", err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /metrics", func(w http.ResponseWriter, _ *http.Request) {
		families, err := registry.Gather()
		if err != nil {
			s.log.Error("cannot collect the metrics", "error", err)
			http.Error(w, "the metrics could not be read. See the proxy's log", http.StatusInternalServerError)
			return
		}
		w.Header().Set("Content-Type", string(expfmt.NewFormat(expfmt.TypeTextPlain)))
		for _, f := range families {
			if _, err := expfmt.MetricFamilyToText(w, f); err != nil {
				return // the reader has gone
			}
		}
	})
	return health.ServeHandler(ctx, l, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Connection", "close")
		mux.ServeHTTP(w, r)
	}))
}
