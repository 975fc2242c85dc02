package proxy

import (
	"strconv"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/mesh/proxy"
	"countersign.io/countersign/mesh/proxy/feed"
)

// The two ports use different names, so that a sum over both counts nothing twice.
const (
	totalPrefix   = "countersign_proxy_"
	servicePrefix = "countersign_proxy_service_"
	latencyName   = servicePrefix + "request_duration_seconds"
	latencyHelp   = "Time until the head of the program's answer, where HTTP is parsed."
	requestsName  = "requests_total"
	requestsHelp  = "Requests by the class of their status, where HTTP is parsed."
	refusedName   = totalPrefix + "refused_callers_total"
	refusedHelp   = "Outbound callers that failed the check of the user. An unknown user may be an allowed one."
	tasksHelp     = "Background tasks that have been failing for three minutes or longer."
)

type stats = proxy.ServiceStats

// trafficMetrics are on both ports: as totals by direction, and by service.
var trafficMetrics = []struct {
	name, help string
	value      func(*stats) uint64
}{
	{"open_connections", "Connections that are open.", func(s *stats) uint64 { return uint64(max(s.Open, 0)) }},
	{"connections_total", "Connections that were admitted.", func(s *stats) uint64 { return s.Connections }},
	{"denied_connections_total", "Connections that were denied.", func(s *stats) uint64 { return s.DeniedConnections }},
	{"denied_requests_total", "Requests that were denied.", func(s *stats) uint64 { return s.DeniedRequests }},
	{"cut_connections_total", "Open connections that a change closed.", func(s *stats) uint64 { return s.Cut }},
	{"limited_connections_total", "Connections beyond a limit.", func(s *stats) uint64 { return s.Limited }},
	{"handshake_failures_total", "TLS handshakes that failed.", func(s *stats) uint64 { return s.HandshakeFailures }},
	{"plaintext_connections_total", "Clients that did not speak TLS.", func(s *stats) uint64 { return s.Plaintext }},
	{"plain_connections_total", "Passed on without TLS.", func(s *stats) uint64 { return s.PlainConnections }},
	{"lookup_failures_total", "Refusals for want of the directory.", func(s *stats) uint64 { return s.LookupFailures }},
	{"target_failures_total", "Times that a target did not answer.", func(s *stats) uint64 { return s.TargetFailures }},
	{"shadow_allowed_total", "Calls that a shadow rule would allow.", func(s *stats) uint64 { return s.ShadowAllowed }},
	{"shadow_denied_total", "Calls that a shadow rule would deny.", func(s *stats) uint64 { return s.ShadowDenied }},
	{"received_bytes_total", "Payload received from peers.", func(s *stats) uint64 { return s.BytesReceived }},
	{"sent_bytes_total", "Payload sent to peers.", func(s *stats) uint64 { return s.BytesSent }},
}

var statusClasses = []string{"1xx", "2xx", "3xx", "4xx", "5xx"}

func direction(outbound bool) string {
	if outbound {
		return "outbound"
	}
	return "inbound"
}

func metricsTable() []metrics.Def {
	table := []metrics.Def{
		{Name: totalPrefix + "ready", Help: "1 if the proxy has a valid SVID and, for inbound listeners, valid rules."},
		{Name: totalPrefix + "agent_connected", Help: "1 if the agent delivers the SVID and the rules."},
		{Name: totalPrefix + "svid_not_after_timestamp_seconds", Help: "When the SVID ends. Absent without one."},
		{Name: totalPrefix + "rules_not_after_timestamp_seconds", Help: "When the rules end. Absent without them."},
		{Name: totalPrefix + "rules", Help: "Rules that the proxy holds."},
		{Name: totalPrefix + "rules_revision", Help: "Revision of the state that the rules were read from."},
		{Name: totalPrefix + "unrecorded_total", Help: "Connections and requests whose report the agent refused."},
		{Name: totalPrefix + "tasks_failing", Help: tasksHelp},
		{
			Name: refusedName, Help: refusedHelp,
			Labels: []metrics.Label{{Name: "user", Values: []string{"other", "unknown"}}},
		},
		{
			Name: totalPrefix + requestsName, Help: requestsHelp,
			Labels: []metrics.Label{{Name: "class", Values: statusClasses}},
		},
	}
	directions := []metrics.Label{{Name: "direction", Values: []string{direction(false), direction(true)}}}
	for _, m := range trafficMetrics {
		table = append(table, metrics.Def{Name: totalPrefix + m.name, Help: m.help, Labels: directions})
	}
	return table
}

func (s *Service) readTotals(set metrics.Sink) {
	st, rows := s.client.State(), s.proxy.Stats()
	set(totalPrefix+"ready", metrics.Bool(s.ready() == nil))
	set(totalPrefix+"agent_connected", metrics.Bool(s.fault() == feed.Fault{}))
	set.Time(totalPrefix+"svid_not_after_timestamp_seconds", st.SVIDEnds)
	set.Time(totalPrefix+"rules_not_after_timestamp_seconds", st.RulesEnds)
	set(totalPrefix+"rules", float64(st.RuleCount))
	set(totalPrefix+"rules_revision", float64(st.Revision))
	set(totalPrefix+"unrecorded_total", float64(s.reporter.Lost.Load()))
	set(totalPrefix+"tasks_failing", float64(len(s.tasks.Failing())))
	set(refusedName, float64(s.refused.otherUser.Load()), "other")
	set(refusedName, float64(s.refused.unknownUser.Load()), "unknown")
	sum := func(outbound bool, value func(*stats) uint64) (n float64) {
		for i := range rows {
			if rows[i].Outbound == outbound {
				n += float64(value(&rows[i]))
			}
		}
		return n
	}
	for i, class := range statusClasses {
		set(totalPrefix+requestsName, sum(false, func(s *stats) uint64 { return s.Requests[i] }), class)
	}
	for _, m := range trafficMetrics {
		set(totalPrefix+m.name, sum(false, m.value), direction(false))
		set(totalPrefix+m.name, sum(true, m.value), direction(true))
	}
}

func (s *Service) collectByService(to chan<- prometheus.Metric) {
	own := s.client.State().ID.String()
	for _, row := range s.proxy.Stats() {
		labels := prometheus.Labels{
			"direction": direction(row.Outbound), "from": row.Peer, "to": own, "port": strconv.Itoa(int(row.Port)),
		}
		if row.Outbound {
			labels["from"], labels["to"] = own, row.Peer
		}
		for _, m := range trafficMetrics {
			kind := prometheus.GaugeValue
			if strings.HasSuffix(m.name, "_total") {
				kind = prometheus.CounterValue
			}
			desc := prometheus.NewDesc(servicePrefix+m.name, m.help, nil, labels)
			to <- prometheus.MustNewConstMetric(desc, kind, float64(m.value(&row)))
		}
		if row.Requests != (stats{}).Requests {
			collectRequests(to, &row, labels)
		}
	}
}

func collectRequests(to chan<- prometheus.Metric, row *stats, labels prometheus.Labels) {
	desc := prometheus.NewDesc(servicePrefix+requestsName, requestsHelp, []string{"class"}, labels)
	for i, class := range statusClasses {
		to <- prometheus.MustNewConstMetric(desc, prometheus.CounterValue, float64(row.Requests[i]), class)
	}
	buckets, count := map[float64]uint64{}, uint64(0)
	for i, n := range row.Latency {
		if count += n; i < len(proxy.LatencyBounds) {
			buckets[proxy.LatencyBounds[i].Seconds()] = count
		}
	}
	desc = prometheus.NewDesc(latencyName, latencyHelp, nil, labels)
	to <- prometheus.MustNewConstHistogram(desc, count, row.LatencySum.Seconds(), buckets)
}
