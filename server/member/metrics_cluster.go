package member

import (
	"countersign.io/countersign/internal/network/origins"
	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/raft"
)

func clusterMetrics() []metrics.Def {
	return []metrics.Def{
		{Name: "countersign_ready", Help: "1 if this member can issue now."},
		{
			Name: "countersign_degraded",
			Help: "Things that do not keep this member from issuing and that somebody should look after: " +
				"countersign status names them.",
		},
		{
			Name: "countersign_tasks_failing",
			Help: "Background tasks of this member that have been failing for at least three minutes. " +
				"countersign check shows their errors.",
		},
		{
			Name: "countersign_dependencies_failing",
			Help: "Outside services, keys and files that this member may need and cannot use. A service counts " +
				"after 30 seconds. countersign check shows the errors.",
		},
		{Name: "countersign_leader", Help: "1 on the member that leads."},
		{Name: "countersign_leader_known", Help: "1 if this member knows one that leads."},
		{Name: "countersign_leader_last_contact_seconds",
			Help: "How long ago this member heard from the leader; 0 on the leader. " +
				"Absent if it has not since it started."},
		{Name: "countersign_members", Help: "Members as this one knows them.",
			Labels: label("role", "voter", "non_voter")},
		{Name: "countersign_voter", Help: "1 if this member has a vote."},
		{Name: "countersign_applied_index", Help: "Last entry of the replicated log that this member has applied."},
		{Name: "countersign_raft_term", Help: "Election term. It grows with each election."},
		{Name: "countersign_raft_commit_index", Help: "Last entry that this member knows to be committed."},
		{Name: "countersign_raft_log_entries", Help: "Entries in this member's log."},
		{Name: "countersign_raft_log_size_bytes",
			Help: "Size of the log's file, which reuses space and never shrinks."},
		{Name: "countersign_raft_snapshot_index", Help: "Last entry in this member's newest snapshot; 0 without one."},
		{Name: "countersign_raft_snapshot_size_bytes", Help: "Size of this member's newest snapshot; 0 without one."},
		{Name: "countersign_raft_replay_remaining_entries",
			Help: "Entries that this member had applied before its start and has yet to apply again."},
		{Name: "countersign_raft_replay_duration_seconds",
			Help: "How long this member's start took to restore its snapshot and replay its log. Absent until then."},
		{Name: "countersign_state_diverged",
			Help: "1 while this member's state differs from the majority's or is being rebuilt, " +
				"or while members differ and no state has a majority."},
		{Name: "countersign_state_saved_copies", Help: "Copies of a diverged state that wait for review in data_dir."},
		{Name: "countersign_state_confirmed_timestamp_seconds",
			Help: "When a majority last had the same state as this member. Absent if none has since it started."},
		{Name: "countersign_time_in_doubt", Help: "1 if this member's clock may be wrong."},
		{Name: "countersign_backup_newest_timestamp_seconds",
			Help: "When the newest scheduled backup of this member was made. Absent if there is none."},
		{Name: "countersign_backup_failing",
			Help: "1 if this member's scheduled backups fail or are slow. Absent if none are configured."},
		{Name: "countersign_address_limit_reached_total",
			Help: "Connections and calls of unauthenticated clients that were dropped at the limit of their address. " +
				"Behind a load balancer, set shared_addresses.",
			Labels: label("limit", origins.Connections.String(), origins.Calls.String())},
		{Name: "countersign_disk_free_bytes", Help: "Free on the file system of data_dir."},
		{Name: "countersign_disk_size_bytes", Help: "Size of the file system of data_dir."},
	}
}

func (m *member) collectCluster(set metrics.Sink) {
	set("countersign_degraded", float64(len(m.server.Degraded())))
	set("countersign_time_in_doubt", metrics.Bool(m.server.TimeInDoubt()))
	agreement := m.node.Agreement()
	set("countersign_state_diverged", metrics.Bool(agreement.Err() != nil || agreement.Disputed != ""))
	set("countersign_state_saved_copies", float64(len(m.savedCopies())))
	set.Time("countersign_state_confirmed_timestamp_seconds", agreement.ConfirmedAt)
	leader, _ := m.node.Leader()
	set("countersign_leader", metrics.Bool(m.node.IsLeader()))
	set("countersign_leader_known", metrics.Bool(leader != ""))
	if since := m.node.Staleness(); since < raft.Never {
		set("countersign_leader_last_contact_seconds", since.Seconds())
	}
	set("countersign_applied_index", float64(m.node.AppliedIndex()))
	voters, others, votes := 0, 0, false
	for _, x := range m.node.Members() {
		if x.Voter {
			voters++
			votes = votes || x.ID == m.c.Name
		} else {
			others++
		}
	}
	set("countersign_members", float64(voters), "voter")
	set("countersign_members", float64(others), "non_voter")
	set("countersign_voter", metrics.Bool(votes))
	for _, limit := range []origins.Limit{origins.Connections, origins.Calls} {
		set("countersign_address_limit_reached_total", float64(m.origins.Count(limit)), limit.String())
	}
	if m.backups != nil {
		_, newest := m.backups.Newest()
		set.Time("countersign_backup_newest_timestamp_seconds", newest)
		set("countersign_backup_failing", metrics.Bool(m.backups.Health() != nil))
	}
}

func collectRaft(set metrics.Sink, s raft.Stats) {
	set("countersign_raft_term", float64(s.Term))
	set("countersign_raft_commit_index", float64(s.Commit))
	set("countersign_raft_log_entries", float64(s.LogEntries))
	set("countersign_raft_log_size_bytes", float64(s.LogBytes))
	set("countersign_raft_snapshot_index", float64(s.SnapshotIndex))
	set("countersign_raft_snapshot_size_bytes", float64(s.SnapshotBytes))
	set("countersign_raft_replay_remaining_entries", float64(s.ToReplay))
	if s.Replayed > 0 {
		set("countersign_raft_replay_duration_seconds", s.Replayed.Seconds())
	}
}
