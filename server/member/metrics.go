package member

import (
	"net/http"
	"slices"
	"time"

	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/internal/telemetry/metrics/timed"
)

// Each metrics_*.go file declares the metrics of one subject, and reads their values.

// metricsTable lists what a scrape reads from the state. The histograms are in timingMetrics.
func metricsTable() []metrics.Def {
	return slices.Concat(clusterMetrics(), trustMetrics(), expiryMetrics(), decisionMetrics(), secretMetrics(),
		acmeMetrics())
}

func label(name string, values ...string) []metrics.Label {
	return []metrics.Label{{Name: name, Values: values}}
}

// metrics uses only local data: a scrape contacts no other member and no API server.
func (m *member) metrics() (http.Handler, error) {
	expiries := newExpiries(m.c)
	expiring := &expiringSecrets{scan: m.scanSecrets}
	all, err := metrics.New(m.version, metricsTable(), func(set metrics.Sink) {
		set("countersign_ready", metrics.Bool(m.ready() == nil))
		set("countersign_tasks_failing", float64(len(m.failingTasks())))
		set("countersign_dependencies_failing", float64(m.countFailingDependencies()))
		set("countersign_spans_dropped_total", float64(m.tracer.Dropped()))
		if free, total := m.disk.get(); total > 0 {
			set("countersign_disk_free_bytes", float64(free))
			set("countersign_disk_size_bytes", float64(total))
		}
		if m.serving.Load() == nil {
			return // the other parts are still starting
		}
		stats, counts, usage := m.server.Stats(), m.store.Counts(), m.store.SecretUsage()
		m.collectCluster(set)
		collectRaft(set, m.node.Stats())
		collectAuthorities(set, m.store.Authorities())
		collectRotations(set, m.store.Rotations(), stats.Authority)
		m.collectOthers(set, stats.Authority)
		set("countersign_kek_usable", metrics.Bool(m.probes.Result(sealKeyID()).State != probe.StateFailing))
		collectSeal(set, m.store.SealTerms(), usage)
		m.collectExpiries(set, expiries)
		collectDecisions(set, &stats, counts)
		collectRevocations(set, m.store.Revocations())
		m.collectAudit(set)
		m.collectKube(set)
		m.collectACME(set)
		collectSecrets(set, usage, counts.SecretPolicies)
		expiring.collect(set, usage.Secrets+counts.SecretPolicies, time.Now())
		collectDatabases(set, m.store.Databases(), m.store.Leases(""))
		set("countersign_database_logins_failing", float64(m.server.Databases().Renewals().CountFailing()))
	}, m.log, m.timings.all...)
	if err != nil {
		return nil, err
	}
	m.debug = diagnostics.Source{
		Program: "member", Version: m.version, Settings: diagnostics.SettingsOf(m.c), Metrics: all.WriteText,
	}
	return timed.Handler(all), nil
}
