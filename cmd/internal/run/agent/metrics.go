package agent

import (
	"log/slog"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/workloadapi/csi"
	"countersign.io/countersign/workloadapi/envoy"
)

func metricsTable() []metrics.Def {
	kinds := []metrics.Label{{Name: "kind", Values: []string{"x509", "jwt"}}}
	return []metrics.Def{
		{Name: "countersign_agent_ready", Help: "1 if new SVIDs can be had; live ones are served all the same."},
		{Name: "countersign_agent_connected", Help: "1 if a member is connected."},
		{
			Name: "countersign_agent_last_contact_timestamp_seconds",
			Help: "When a member was last connected: now, if one is. Absent if none was since the start.",
		},
		{
			Name: "countersign_agent_own_svid_not_after_timestamp_seconds",
			Help: "When the agent's own SVID ends. Absent until it has one.",
		},
		{
			Name: "countersign_agent_lasting_key",
			Help: "1 if the agent's persistent key is on record: it is let in again after a reboot or a long outage. " +
				"Absent for agents that need none.",
		},
		{Name: "countersign_agent_bundle_sequence", Help: "Sequence number of the trust bundle that the agent has."},
		{Name: "countersign_agent_workloads", Help: "Workloads that the agent holds an X.509-SVID for."},
		{Name: "countersign_agent_svids", Help: "X.509-SVIDs that the agent holds for workloads."},
		{Name: "countersign_agent_streams", Help: "Open streams of workloads on the Workload API."},
		{
			Name: "countersign_agent_svid_earliest_not_after_timestamp_seconds",
			Help: "When the first of the workloads' X.509-SVIDs ends. Absent if there are none.",
		},
		{
			Name: "countersign_agent_svids_issued_total",
			Help: "SVIDs that members issued for workloads of this agent since it started.", Labels: kinds,
		},
		{Name: "countersign_agent_renewals_total", Help: "Workloads' X.509-SVIDs that were replaced by newer ones."},
		{
			Name: "countersign_agent_renewal_failures_total",
			Help: "Times that no member renewed a workload's X.509-SVID; it is tried again until the SVID ends.",
		},
		{
			Name: "countersign_agent_late_tokens",
			Help: "Workloads whose X.509-SVID cannot be renewed now, for their pod's token has expired " +
				"or is not valid yet.",
		},
		{
			Name: "countersign_agent_issue_failures_total",
			Help: "Questions for a workload without an SVID that no member answered.",
		},
		{Name: "countersign_agent_spans_dropped_total", Help: "Spans that did not reach the collector of traces."},
		{Name: "countersign_agent_denials_total", Help: "Questions for a workload to which a member said no."},
		{
			Name: "countersign_agent_unsaved_files",
			Help: "Files of the state directory that could not be written, as when it is full: " +
				"a restart may not find their SVIDs. They are tried again.",
		},
		{
			Name: "countersign_agent_tasks_failing",
			Help: "Background tasks that have been failing for three minutes or longer.",
		},
		{
			Name: "countersign_agent_rule_sets",
			Help: "Identities whose rules the agent follows for proxies.",
		},
		{
			Name: "countersign_agent_rule_sets_unconfirmed",
			Help: "Identities whose rules no member has confirmed for the newest SVID.",
		},
		{
			Name: "countersign_agent_counts_waiting",
			Help: "Counts of proxies' traffic and of reread secrets that no member has recorded yet.",
		},
		{
			Name: "countersign_agent_counts_folded_total",
			Help: "Times that a waiting count lost its path, minute, source or rule, to bound memory.",
		},
		{
			Name: "countersign_agent_counts_lost_total",
			Help: "Counts that were given up because members refuse them for good.",
		},
		{Name: "countersign_agent_sds_streams", Help: "Open SDS streams."},
		{Name: "countersign_agent_sds_responses_total", Help: "SDS responses that were sent."},
		{Name: "countersign_agent_sds_rejections_total", Help: "SDS responses that a client rejected (NACK)."},
		{
			Name: "countersign_agent_sds_unknown_names_total",
			Help: "Times that an SDS client wanted a secret that its workload does not have.",
		},
		{Name: "countersign_agent_authz_allowed_total", Help: "Checks of ext_authz that were allowed."},
		{Name: "countersign_agent_authz_denied_total", Help: "Checks of ext_authz that were denied."},
		{
			Name: "countersign_agent_csi_ready",
			Help: "1 if the kubelet has taken the CSI driver. Absent without the driver.",
		},
		{
			Name: "countersign_agent_csi_volumes",
			Help: "Volumes that the CSI driver has mounted. Absent without the driver.",
		},
	}
}

// newMetrics exports the metrics of the agent and of the optional CSI driver.
func newMetrics(version string, a *agent.Agent, sds *envoy.SDS, authz *envoy.Authz, driver *csi.Driver,
	first *firstSVIDs, tasks *task.Supervisor, ready func() error, log *slog.Logger) (*metrics.Metrics, error) {
	return metrics.New(version, metricsTable(), func(set metrics.Sink) {
		s := a.Status()
		set("countersign_agent_ready", metrics.Bool(ready() == nil))
		set("countersign_agent_connected", metrics.Bool(s.Member != ""))
		set.Time("countersign_agent_last_contact_timestamp_seconds", s.LastContact)
		set.Time("countersign_agent_own_svid_not_after_timestamp_seconds", s.ExpiresAt)
		if s.LastingKey != nil {
			set("countersign_agent_lasting_key", metrics.Bool(*s.LastingKey))
		}
		set("countersign_agent_bundle_sequence", float64(s.BundleSequence))
		set("countersign_agent_workloads", float64(s.Workloads))
		set("countersign_agent_svids", float64(s.SVIDs))
		set("countersign_agent_streams", float64(s.Streams))
		set.Time("countersign_agent_svid_earliest_not_after_timestamp_seconds", s.FirstExpiry)
		set("countersign_agent_svids_issued_total", float64(s.X509Issued), "x509")
		set("countersign_agent_svids_issued_total", float64(s.JWTIssued), "jwt")
		set("countersign_agent_renewals_total", float64(s.Renewed))
		set("countersign_agent_renewal_failures_total", float64(s.RenewalFailed))
		set("countersign_agent_late_tokens", float64(s.LateTokens))
		set("countersign_agent_issue_failures_total", float64(s.Failed))
		set("countersign_agent_denials_total", float64(s.Denied))
		set("countersign_agent_unsaved_files", float64(s.Unsaved))
		set("countersign_agent_tasks_failing", float64(len(tasks.Failing())))
		set("countersign_agent_spans_dropped_total", float64(a.DroppedSpans()))
		mesh := a.Relay().Stats()
		set("countersign_agent_rule_sets", float64(mesh.Destinations))
		set("countersign_agent_rule_sets_unconfirmed", float64(mesh.Unconfirmed))
		set("countersign_agent_counts_waiting", float64(mesh.Waiting))
		set("countersign_agent_counts_folded_total", float64(mesh.Folded))
		set("countersign_agent_counts_lost_total", float64(mesh.Lost))
		served := sds.Stats()
		set("countersign_agent_sds_streams", float64(served.Streams))
		set("countersign_agent_sds_responses_total", float64(served.Responses))
		set("countersign_agent_sds_rejections_total", float64(served.Rejections))
		set("countersign_agent_sds_unknown_names_total", float64(served.UnknownNames))
		allowed, denied := authz.Decisions()
		set("countersign_agent_authz_allowed_total", float64(allowed))
		set("countersign_agent_authz_denied_total", float64(denied))
		if driver != nil {
			set("countersign_agent_csi_ready", metrics.Bool(driver.Ready() == nil))
			set("countersign_agent_csi_volumes", float64(driver.Volumes()))
		}
	}, log, first.collector())
}
