package main

const (
	issuanceTime = "countersign_issuance_duration_seconds"
	succeeded    = `{outcome="ok"}`
	activeEnd    = `countersign_authority_not_after_timestamp_seconds{state="active"}`
)

func membersReady() panel {
	return number("Members issuing", "countersign cluster status", count, "sum(countersign_ready)", redBelow(1))
}

func membersToSpare() panel {
	return number("Failure tolerance", "How many more voting members can fail before quorum is lost.", count,
		`sum(countersign_ready unless on (job, instance) countersign_voter == 0)`+
			` - floor(max(countersign_members{role="voter"}) / 2) - 1`, redBelow(1))
}

func leaders() panel {
	return number("Leaders",
		"Without a leader, the cluster accepts no changes.", count, "sum(countersign_leader)", redBelow(1))
}

func needsCare() panel {
	return memberFaults("Needs attention", "To see the problems and their fixes, run: countersign check",
		"max(countersign_degraded or "+missingMembers()+")")
}

func issued() panel {
	return graph("Issued", "SVIDs, and authorities of downstream clusters.", perSecond,
		rateBy("countersign_issued_total", "kind"))
}

func timeToIssue() panel {
	return graph("Time to issue", "A dot is an exemplar: countersign audit query --on ID finds its request.", seconds,
		quantiles(issuanceTime, succeeded, "kind")...)
}

func refusals() panel {
	s := rateBy("countersign_refusals_total", "reason")
	s.expr += " > 0" // most reasons never occur, and would fill the legend
	return graph("Refusals by reason", "countersign audit query --outcome refused --since 10m", perSecond, s)
}

func overview() board {
	return board{"overview", "Overview", "Whether identity works, and where to look if not.", [][]panel{{
		membersReady(), membersToSpare(), leaders(), needsCare(),
		failingProcesses(agentJobs, "Disconnected agents", "Their workloads keep their SVIDs until the SVIDs expire.",
			"countersign_agent_connected"),
		number("Next authority expiry", "Active authorities only. See: countersign authority list", duration,
			"min("+activeEnd+") - time()", neutral()),
	}, {
		issued(), timeToIssue(),
	}, {
		graph("Failures", "Requests that a member could not answer. Refusals are not among them.", perSecond,
			series{"issuance", rate(issuanceTime+`_count{outcome="failed"}`, "")},
			series{"secret reads", rate(secretReads+`_count{outcome="failed"}`, "")},
			series{"database logins", rate(databaseLogins+`_count{outcome="failed"}`, "")}),
		refusals(),
	}, {
		graph("Fleet", "What members and agents serve.", count,
			series{"connected agents", "sum(countersign_agents_connected)"},
			series{"workloads", "sum(countersign_agent_workloads)"},
			series{"entries", "max(countersign_entries)"}),
		graph("Calls between services", "At inbound proxies.", perSecond, inbound("admitted", "connections_total"),
			inbound("denied connections", "denied_connections_total"),
			inbound("denied requests", "denied_requests_total")),
		list("Versions", "Of members, agents and proxies.", "processes", count,
			"count by (job, version) (countersign_build_info)"),
	}}}
}

func issuance() board {
	const attestation = "countersign_attestation_duration_seconds"
	const tokens = "countersign_token_verification_duration_seconds"
	return board{"issuance", "Issuance", "The steps from a workload's request to its SVID.", [][]panel{{
		issued(),
		graph("Requests by outcome", "refused: denied or rejected. failed: the member could not answer.", perSecond,
			rateBy(issuanceTime+"_count", "outcome")),
		graph("Requests by member", "An agent stays with one member.", perSecond,
			rateBy(issuanceTime+"_count", "instance")),
	}, {
		timeToIssue(), refusals(),
	}, {
		graph("Token verifications", "Checks of pod tokens. If they fail, run: countersign kube list", perSecond,
			rateBy(tokens+"_count", "outcome")),
		graph("Time to verify a token", "Includes any request to the Kubernetes API server.", seconds,
			quantiles(tokens, succeeded, "")...),
		auditSync(),
	}, {
		graph("Attestations", "Node attestations by outcome.", perSecond, rateBy(attestation+"_count", "outcome")),
		graph("Time to attest", "From a node's first contact to its SVID.", seconds,
			quantiles(attestation, succeeded, "")...),
		graph("At the agents", "The agent's log has the reasons.", perSecond,
			series{"renewed", rate("countersign_agent_renewals_total", "")},
			series{"not renewed", rate("countersign_agent_renewal_failures_total", "")},
			series{"no answer", rate("countersign_agent_issue_failures_total", "")},
			series{"denied", rate("countersign_agent_denials_total", "")}),
	}}}
}

func auditSync() panel {
	return graph("Time to sync the audit log", "Every audited request waits for this disk write.", seconds,
		quantiles("countersign_audit_sync_duration_seconds", "", "instance")...)
}

func rotation() board {
	const status = "countersign bundle status"
	return board{"rotation", "Rotation and expiry", "Expiry times and the progress of rotations.", [][]panel{{
		number("Rotations under way", status, count, "sum(max by (kind) (countersign_rotation_phase))", neutral()),
		number("Holding up a rotation", status+" names them.", count, "sum(countersign_rotation_waiting)", neutral()),
		memberFaults("Failing steps", status+" says why.", "sum(countersign_rotation_failing)"),
		memberFaults("Upstream faults", "countersign status", "sum(countersign_upstream_faults)"),
		memberFaults("Failing federations", "countersign federation list",
			"max(countersign_federation_faults)"),
		number("Agents on an old bundle", "Above 0 for a moment after each change.", count,
			"sum(countersign_agent_bundle_sequence < bool scalar(max(countersign_bundle_sequence)))", neutral()),
	}, {
		list("Authorities", "countersign authority list", "expires in", duration,
			"sort(min by (kind, state) (countersign_authority_not_after_timestamp_seconds) - time())"),
		list("Certificates",
			"The members' certificates, and the first upstream certificate to expire.", "expires in", duration,
			"sort((min by (use) (countersign_certificate_not_after_timestamp_seconds) or label_replace("+
				`min(countersign_upstream_not_after_timestamp_seconds), "use", "upstream", "", "")) - time())`),
	}, {
		graph("Phase", "1 while a rotation is in that phase.", count,
			series{"{{kind}} {{phase}}", "max by (kind, phase) (countersign_rotation_phase)"}),
		graph("Time in the phase", "Empty without a rotation.", seconds,
			series{"{{kind}}", "time() - max by (kind) (countersign_rotation_phase_start_timestamp_seconds)"}),
		graph("Holding up a rotation, by kind", status+" names them.", count,
			series{"{{kind}}", "sum by (kind) (countersign_rotation_waiting)"}),
	}, {
		graph("Least time left on an SVID",
			"SVIDs are renewed at half of their lifetime. Less time left means that renewals are failing.",
			seconds,
			series{"members", "min(countersign_own_svid_not_after_timestamp_seconds) - time()"},
			series{"agents", "min(countersign_agent_own_svid_not_after_timestamp_seconds) - time()"},
			series{"workloads", "min(countersign_agent_svid_earliest_not_after_timestamp_seconds) - time()"},
			series{"proxies", "min(countersign_proxy_svid_not_after_timestamp_seconds) - time()"}),
		list("Agents with the earliest expiry",
			"The ten agents whose workload SVIDs expire first.", "expires in", duration,
			"bottomk(10, min by (instance) (countersign_agent_svid_earliest_not_after_timestamp_seconds) - time())"),
	}}}
}

func clusterHealth() board {
	const member = " and on (job, instance) countersign_ready"
	return board{"cluster", "Cluster health", "The members, their log and their disks.", [][]panel{{
		membersReady(), membersToSpare(), leaders(), needsCare(),
		memberFaults("Kubernetes cluster faults", "countersign kube list",
			"max(sum by (instance) (countersign_kube_cluster_faults))"),
		number("Age of the newest backup", "Empty without scheduled backups.", duration,
			"time() - max(countersign_backup_newest_timestamp_seconds)", neutral()),
	}, {
		graph("Able to issue", "1 while a member can issue. A gap is a member that does not answer.", count,
			each("countersign_ready")),
		graph("Leader", "1 on the leader.", count, each("countersign_leader")),
		graph("Election term", "Each step is an election.", count, each("countersign_raft_term")),
	}, {
		graph("Last contact with the leader", "A member stops issuing at max_staleness.", seconds,
			each("countersign_leader_last_contact_seconds")),
		graph("Raft entries to apply", "Committed, and not yet applied on that member.", count,
			each("clamp_min(countersign_raft_commit_index - countersign_applied_index, 0)")),
		graph("Time to commit", "From a proposal until it is applied.", seconds,
			quantiles("countersign_raft_commit_duration_seconds", succeeded, "")...),
		graph("Time to apply", "For a batch of changes.", seconds,
			quantiles("countersign_raft_apply_duration_seconds", "", "")...),
	}, {
		auditSync(),
		graph("Audit log", "A member rejects requests that it cannot record.", perSecond,
			series{"records", rate("countersign_audit_events_total", "")},
			series{"failed writes", rate("countersign_audit_failures_total", "")}),
		graph("Raft log and snapshot", "The log's file reuses space and never shrinks.", size,
			series{"log {{instance}}", "countersign_raft_log_size_bytes"},
			series{"snapshot {{instance}}", "countersign_raft_snapshot_size_bytes"}),
	}, {
		graph("Free disk", "On the file system of data_dir.", share,
			each("countersign_disk_free_bytes / countersign_disk_size_bytes")),
		graph("Memory", "Resident memory of each member.", size, each("process_resident_memory_bytes"+member)),
		graph("CPU", "Cores used by each member.", count,
			each("rate(process_cpu_seconds_total[$__rate_interval])"+member)),
	}}}
}
