package member

import (
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/metrics"
	"google.golang.org/grpc/codes"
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
		{Name: "countersign_entries", Help: "Entries."},
		{Name: "countersign_intentions", Help: "Intentions."},
		{Name: "countersign_agents", Help: "Agents on record.", Labels: label("state", "admitted", "banned")},
		{Name: "countersign_agents_connected", Help: "Agents and clusters below that are connected to this member."},
		{Name: "countersign_issued_total",
			Help: "What this member recorded as issued since it started: SVIDs of workloads by kind, of agents, " +
				"and authorities of clusters below.",
			Labels: label("kind", "x509", "jwt", "agent", "downstream")},
		{Name: "countersign_refused_total",
			Help: "Questions that this member refused or could not answer since it started, by gRPC code; " +
				"those of strangers too.",
			Labels: label("code", all...)},
		{Name: "countersign_refusals_total", Labels: label("reason", reasons...),
			Help: "Requests that this member refused or could not answer since it started, by reason."},
		{Name: "countersign_attestations_total",
			Help: "Nodes that tried to prove themselves to this member since it started.",
			Labels: append(label("kind", node.KindJoin, node.KindKube, node.KindX509Pop, node.EvidenceLasting),
				label("outcome", "accepted", "refused")...)},
		{Name: "countersign_audit_events_total",
			Help:   "Events that are durable in this member's audit log, since it started.",
			Labels: label("outcome", outcomes()...)},
		{Name: "countersign_audit_failures_total",
			Help: "Writes of the audit log that failed, since this member started."},
		{Name: "countersign_audit_waiting", Help: "Calls whose records wait to be written."},
		{Name: "countersign_audit_write_seconds", Help: "How long the write under way has taken; 0 if there is none."},
		{Name: "countersign_audit_faults",
			Help: "Problems of the audit log that do not stop it, such as a sink that fails: countersign status names them."},
		{Name: "countersign_connect_records_total", Help: "Records of proxies' traffic that this member has written."},
		{Name: "countersign_connect_records_folded_total",
			Help: "Records of proxies' traffic that this member has written with a folded source or path."},
		{Name: "countersign_connect_records_waiting",
			Help: "Records of proxies' traffic that wait for their agent's budget or for the audit log."},
		{Name: "countersign_kube_clusters", Help: "Registered kube clusters."},
		{Name: "countersign_kube_cluster_faults",
			Help: "Registered kube clusters with a fault: tokens (none can be verified), " +
				"keys (not fetched the last time), api (not asked or watched the last time).",
			Labels: label("part", "tokens", "keys", "api")},
		{Name: "countersign_kube_pods", Help: "Pods that are known to exist, of kube clusters whose pods are watched."},
		{Name: "countersign_kube_home_faults",
			Help: "What the leader cannot do in the kube cluster that it runs in, such as publishing the bundle."},
		{Name: "countersign_webhook_faults",
			Help: "Tasks of the mesh's webhook that fail, so that new pods may be refused. Absent without the mesh."},
	}
}
