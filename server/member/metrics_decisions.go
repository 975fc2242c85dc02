package member

import (
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/server"
	"countersign.io/countersign/store"
)

func decisionMetrics() []metrics.Def {
	var all, reasons []string
	for c := codes.OK + 1; c <= codes.Unauthenticated; c++ {
		all = append(all, c.String())
	}
	for r := range identity.Refusals {
		reasons = append(reasons, r.Name())
	}
	return []metrics.Def{
		{Name: "countersign_spans_dropped_total", Help: "Spans that did not reach the collector of traces."},
		{Name: "countersign_entries", Help: "Entries."},
		{Name: "countersign_intentions", Help: "Intentions."},
		{Name: "countersign_revocations", Help: "Revocations, as countersign revocation list shows them."},
		{Name: "countersign_agents", Help: "Agents on record.", Labels: label("state", "admitted", "banned")},
		{Name: "countersign_agents_connected", Help: "Agents and downstream clusters connected to this member."},
		{Name: "countersign_issued_total",
			Help: "What this member recorded as issued since it started: SVIDs of workloads by kind, of agents, " +
				"and authorities of downstream clusters.",
			Labels: label("kind", "x509", "jwt", "wit", "agent", "downstream")},
		{Name: "countersign_refused_total",
			Help: "Questions that this member refused or could not answer since it started, by gRPC code; " +
				"those of strangers too.",
			Labels: label("code", all...)},
		{Name: "countersign_refusals_total", Labels: label("reason", reasons...),
			Help: "Requests that this member refused or could not answer since it started, by reason."},
		{Name: "countersign_attestations_total",
			Help: "Nodes that tried to prove themselves to this member since it started.",
			Labels: append(label("kind", evidenceKinds()...),
				label("outcome", "accepted", "refused")...)},
		{Name: "countersign_audit_events_total",
			Help:   "Events that are durable in this member's audit log, since it started.",
			Labels: label("outcome", outcomes()...)},
		{Name: "countersign_audit_failures_total",
			Help: "Writes of the audit log that failed, since this member started."},
		{Name: "countersign_audit_waiting", Help: "Calls whose records wait to be written."},
		{Name: "countersign_audit_write_seconds", Help: "How long the write under way has taken; 0 if there is none."},
		{Name: "countersign_audit_faults",
			Help: "Optional sinks of the audit log that take no records: countersign status names them."},
		{Name: "countersign_connect_records_total", Help: "Records of proxies' traffic that this member has written."},
		{Name: "countersign_connect_records_folded_total",
			Help: "Records of proxies' traffic that this member has written with a folded source or path."},
		{Name: "countersign_connect_records_waiting",
			Help: "Records of proxies' traffic that wait for their agent's budget or for the audit log."},
		{Name: "countersign_workloads_failing",
			Help: "Warnings of the check failing-workloads, in the whole cluster. 0 on a member that sees no " +
				"failure itself."},
		{Name: "countersign_kube_clusters", Help: "Registered Kubernetes clusters."},
		{Name: "countersign_kube_cluster_faults",
			Help: "Registered Kubernetes clusters with a fault: tokens (none can be verified), " +
				"keys (not fetched the last time), api (not asked or watched the last time), " +
				"pin (a joined cluster's CA pin has stopped working, or will at the next rotation).",
			Labels: label("part", "tokens", "keys", "api", "pin")},
		{Name: "countersign_kube_pods",
			Help: "Pods that are known to exist, in Kubernetes clusters whose pods are watched."},
		{Name: "countersign_kube_home_faults",
			Help: "What the leader cannot do in its own Kubernetes cluster, such as publishing the bundle."},
		{Name: "countersign_webhook_faults",
			Help: "Tasks of the mesh's webhook that fail, so that new pods may be refused. Absent without the mesh."},
	}
}

func outcomes() []string {
	return []string{string(audit.Attempted), string(audit.OK), string(audit.Refused), string(audit.Failed)}
}

func collectRevocations(set metrics.Sink, all *revocation.Set) {
	n := 0
	for r := range all.All() {
		if r.Listed() {
			n++
		}
	}
	set("countersign_revocations", float64(n))
}

func collectDecisions(set metrics.Sink, s *server.Stats, n store.Counts) {
	set("countersign_entries", float64(n.Entries))
	set("countersign_intentions", float64(n.Intentions))
	set("countersign_agents", float64(n.Agents-n.Banned), "admitted")
	set("countersign_agents", float64(n.Banned), "banned")
	set("countersign_agents_connected", float64(s.Agents))
	set("countersign_connect_records_total", float64(s.Connects.Written))
	set("countersign_connect_records_folded_total", float64(s.Connects.Folded))
	set("countersign_connect_records_waiting", float64(s.Connects.Waiting))
	set("countersign_workloads_failing", float64(s.Failing))
	for code, n := range s.Refused {
		set("countersign_refused_total", float64(n), code.String())
	}
	for why, n := range s.Reasons {
		set("countersign_refusals_total", float64(n), identity.Refusal(why).Name())
	}
	for kind, n := range s.Attestations {
		set("countersign_attestations_total", float64(n.Accepted), kind, "accepted")
		set("countersign_attestations_total", float64(n.Refused), kind, "refused")
	}
}

func (m *member) collectAudit(set metrics.Sink) {
	log := m.audit.Stats()
	issued := func(kind string, actions ...audit.Action) {
		n := uint64(0)
		for _, a := range actions {
			n += log.Events[audit.Count{Action: a, Outcome: audit.OK}]
		}
		set("countersign_issued_total", float64(n), kind)
	}
	issued("x509", audit.IssueX509, audit.MintX509, audit.IssuePerson)
	issued("agent", audit.AttestNode, audit.RenewAgent)
	issued("jwt", audit.IssueJWT, audit.MintJWT)
	issued("wit", audit.IssueWIT)
	issued("downstream", audit.IssueDownstream)
	events := map[string]uint64{}
	for c, n := range log.Events {
		events[string(c.Outcome)] += n
	}
	for _, o := range outcomes() {
		set("countersign_audit_events_total", float64(events[o]), o)
	}
	set("countersign_audit_failures_total", float64(log.Failures))
	set("countersign_audit_waiting", float64(log.Waiting))
	set("countersign_audit_write_seconds", log.Writing.Seconds())
	set("countersign_audit_faults", float64(len(m.audit.Degraded())))
}

func (m *member) collectKube(set metrics.Sink) {
	all := m.pods.Status()
	faults := map[string]int{}
	pods := 0
	for _, s := range all {
		for part, err := range map[string]error{"tokens": s.Unverified, "keys": s.JWKSFault, "api": s.APIFault} {
			if err != nil {
				faults[part]++
			}
		}
		pods += s.Pods
	}
	set("countersign_kube_clusters", float64(len(all)))
	for _, part := range []string{"tokens", "keys", "api"} {
		set("countersign_kube_cluster_faults", float64(faults[part]), part)
	}
	set("countersign_kube_cluster_faults", float64(m.server.PinFaults()), "pin")
	set("countersign_kube_pods", float64(pods))
	set("countersign_kube_home_faults", float64(len(m.server.HomeTroubles())))
	if m.webhook != nil {
		set("countersign_webhook_faults", float64(len(m.webhook.Faults())))
	}
}
