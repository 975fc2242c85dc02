package member

import (
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/internal/metrics"
	"countersign.io/countersign/raft"
)

// metricsTable lists what a scrape reads from the state. The histograms are in timingMetrics.
func metricsTable() []metrics.Def {
	return slices.Concat(clusterMetrics(), trustMetrics(), expiryMetrics(), decisionMetrics(), secretMetrics())
}

func label(name string, values ...string) []metrics.Label {
	return []metrics.Label{{Name: name, Values: values}}
}

func outcomes() []string {
	return []string{string(audit.Attempted), string(audit.OK), string(audit.Refused), string(audit.Failed)}
}

// metrics uses only local data: a scrape contacts no other member and no API server.
func (m *member) metrics() (*metrics.Metrics, error) {
	return metrics.New(m.version, metricsTable(), func(set metrics.Sink) {
		set("countersign_ready", metrics.Bool(m.ready() == nil))
		var fs unix.Statfs_t
		if unix.Statfs(m.c.DataDir, &fs) == nil {
			set("countersign_disk_free_bytes", float64(fs.Bavail)*float64(fs.Bsize))
			set("countersign_disk_size_bytes", float64(fs.Blocks)*float64(fs.Bsize))
		}
		if m.serving.Load() == nil {
			return // the other parts are still starting
		}
		m.collectCluster(set)
		m.collectState(set)
		m.collectDecisions(set)
		m.collectKube(set)
	}, m.log)
}

func (m *member) collectCluster(set metrics.Sink) {
	_, kek := m.kek.failing()
	set("countersign_kek_usable", metrics.Bool(kek == nil))
	leader, _ := m.node.Leader()
	set("countersign_leader", metrics.Bool(m.node.IsLeader()))
	set("countersign_leader_known", metrics.Bool(leader != ""))
	if since := m.node.Staleness(); since < raft.Never {
		set("countersign_leader_last_contact_seconds", since.Seconds())
	}
	set("countersign_applied_index", float64(m.node.AppliedIndex()))
	voters, others := 0, 0
	for _, x := range m.node.Members() {
		if x.Voter {
			voters++
		} else {
			others++
		}
	}
	set("countersign_members", float64(voters), "voter")
	set("countersign_members", float64(others), "non_voter")
}

func (m *member) collectState(set metrics.Sink) {
	n := m.store.Counts()
	set("countersign_entries", float64(n.Entries))
	set("countersign_intentions", float64(n.Intentions))
	set("countersign_agents", float64(n.Agents-n.Banned), "admitted")
	set("countersign_agents", float64(n.Banned), "banned")
	type group struct{ kind, state string }
	count, first := map[group]int{}, map[group]time.Time{}
	for _, a := range m.store.Authorities() {
		g := group{string(a.Kind), string(a.State)}
		count[g]++
		if at := first[g]; at.IsZero() || a.NotAfter.Before(at) {
			first[g] = a.NotAfter
		}
	}
	for g, n := range count {
		set("countersign_authorities", float64(n), g.kind, g.state)
		set.Time("countersign_authority_not_after_timestamp_seconds", first[g], g.kind, g.state)
	}
	if end := m.server.UpstreamEnds(); !end.IsZero() {
		set.Time("countersign_upstream_not_after_timestamp_seconds", end)
	}
	if b := m.store.Bundle(); b != nil {
		set("countersign_bundle_sequence", float64(b.Sequence))
	}
	if own, err := m.ca.MemberCertificate(); err == nil && own.Leaf != nil {
		set.Time("countersign_own_svid_not_after_timestamp_seconds", own.Leaf.NotAfter)
	}
	if m.backups != nil {
		_, newest := m.backups.Newest()
		set.Time("countersign_backup_newest_timestamp_seconds", newest)
	}
}

func (m *member) collectDecisions(set metrics.Sink) {
	set("countersign_degraded", float64(len(m.server.Degraded())))
	set("countersign_federation_faults", float64(m.server.PartnersUnread()))
	s := m.server.Stats()
	set("countersign_agents_connected", float64(s.Agents))
	set("countersign_connect_records_total", float64(s.Connects.Written))
	set("countersign_connect_records_folded_total", float64(s.Connects.Folded))
	set("countersign_connect_records_waiting", float64(s.Connects.Waiting))
	for code, n := range s.Refused {
		set("countersign_refused_total", float64(n), code.String())
	}
	for kind, n := range s.Attestations {
		set("countersign_attestations_total", float64(n.Accepted), kind, "accepted")
		set("countersign_attestations_total", float64(n.Refused), kind, "refused")
	}
	log := m.audit.Stats()
	issued := func(kind string, actions ...audit.Action) {
		n := uint64(0)
		for _, a := range actions {
			n += log.Events[audit.Count{Action: a, Outcome: audit.OK}]
		}
		set("countersign_issued_total", float64(n), kind)
	}
	issued("x509", audit.IssueX509, audit.MintX509)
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
	set("countersign_kube_pods", float64(pods))
}
