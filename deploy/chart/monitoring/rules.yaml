# Countersign's recording rules and alerts: a rule file for Prometheus, which the chart installs as a PrometheusRule.
# The members of a trust domain must share one job. "critical" is worth a page at night, and "warning" can wait a day.
# Times that are left are written as "- time() < SECONDS", so that the test with real faults can shorten them.
groups:
  - name: countersign-members
    rules:
      - record: job:countersign_ready:sum
        expr: sum by (job) (countersign_ready)
      # A member of an older release does not say whether it votes, and counts.
      - record: job:countersign_ready_voters:sum
        expr: sum by (job) (countersign_ready unless on (job, instance) countersign_voter == 0)
      - record: job:countersign_voters:max
        expr: max by (job) (countersign_members{role="voter"})
      # 0 for the members that alerts name. One that service discovery has removed has no "up", and counts for an hour.
      - record: instance:countersign_ready:max
        expr: >-
          max by (job, instance) (countersign_ready
          or up == 0 and on (job, instance) max_over_time(countersign_ready[1d])
          or 0 * max_over_time(countersign_ready[1h]) unless on (job, instance) up)
      - record: job:countersign_issuance_failures:rate5m
        expr: sum by (job) (rate(countersign_issuance_duration_seconds_count{outcome="failed"}[5m]))
      # Refusals are left out: they are correct answers, and a flood of them must not hide failures.
      - record: job:countersign_issuance_failures:ratio_rate5m
        expr: >-
          job:countersign_issuance_failures:rate5m
          / sum by (job) (rate(countersign_issuance_duration_seconds_count{outcome!="refused"}[5m]))

      - alert: CountersignCannotIssue
        expr: job:countersign_ready:sum == 0 or absent(countersign_ready)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No member can issue SVIDs. New workloads get none, and existing SVIDs work until they expire.
          command: countersign cluster status
          runbook: docs/RUNBOOKS.md#countersigncannotissue

      # If no member answers at all, CountersignCannotIssue says so.
      - alert: CountersignHasNoLeader
        expr: sum by (job) (countersign_leader) != 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The members have no single leader. Nothing can be changed, and issuance stops after max_staleness.
          command: countersign cluster status
          runbook: docs/RUNBOOKS.md#countersignhasnoleader

      - alert: CountersignNoMemberToSpare
        expr: >-
          job:countersign_ready_voters:sum < job:countersign_voters:max
          and job:countersign_ready_voters:sum <= floor(job:countersign_voters:max / 2) + 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: >-
            A member is down or cannot issue, and the cluster would not survive the loss of another.
            {{- range printf "instance:countersign_ready:max{job=%q} == 0" $labels.job | query
            | sortByLabel "instance" }} {{ .Labels.instance }} is not ready or gone.{{ end }}
          command: countersign cluster status
          runbook: docs/RUNBOOKS.md#countersignnomembertospare

      # A rebuild takes seconds. The saved copy keeps the alert firing until somebody has reviewed what was lost.
      - alert: CountersignStateDiverged
        expr: max by (job, instance) (countersign_state_diverged + countersign_state_saved_copies) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            The state of {{ $labels.instance }} differs or differed from another member's.
            A ban, a revocation or a key may have been lost.
          command: countersign check
          runbook: docs/RUNBOOKS.md#countersignstatediverged

      # "for" is longer than the rate's range, so that one burst does not page.
      - alert: CountersignIssuanceFails
        expr: job:countersign_issuance_failures:ratio_rate5m > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: More than 5 % of the requests for SVIDs fail, not counting denied or rejected requests.
          command: countersign check
          runbook: docs/RUNBOOKS.md#countersignissuancefails

      # An authority that is made to last a day is always within a week of its end. Members know when it is overdue.
      - alert: CountersignAuthorityEnds
        expr: >-
          min by (job) (countersign_authority_not_after_timestamp_seconds{state="active"}) - time() < 604800
          and max by (job) (countersign_degraded) > 0
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: An active authority expires within a week and has not been replaced. Its SVIDs expire with it.
          command: countersign authority list
          runbook: docs/RUNBOOKS.md#countersignauthorityends

      - alert: CountersignNeedsCare
        expr: >-
          max by (job, instance) (countersign_degraded) > 0
          or sum by (job, instance) (increase(countersign_audit_failures_total[15m])) > 0
          or sum by (job, instance) (countersign_kube_cluster_faults) > 0
          or min by (job, instance) (countersign_disk_free_bytes / countersign_disk_size_bytes) < 0.1
          or job:countersign_ready_voters:sum < job:countersign_voters:max
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.instance }}The member {{ . }} has a problem, such as with a backup, an audit sink, a
            Kubernetes cluster or its disk.{{ else }}A member is down or cannot issue.
            {{- range printf "instance:countersign_ready:max{job=%q} == 0" $labels.job | query
            | sortByLabel "instance" }} {{ .Labels.instance }} is not ready or gone.{{ end }}{{ end }}
          command: countersign check
          runbook: docs/RUNBOOKS.md#countersignneedscare

      - alert: CountersignDependencyFails
        expr: max by (job) (countersign_dependencies_failing) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A member cannot use something that it will need, such as the upstream CA, a key or a database.
          command: countersign check -o wide
          runbook: docs/RUNBOOKS.md#countersigndependencyfails

      # The members have waited for two minutes already, and leave out what a deny or a revocation explains.
      - alert: CountersignWorkloadsFail
        expr: max by (job) (countersign_workloads_failing) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Workloads keep failing, although no deny or revocation applies.
          command: countersign check
          runbook: docs/RUNBOOKS.md#countersignworkloadsfail

      # The member has waited already, and with the default --ttl a replacement may have only five minutes left.
      - alert: CountersignDatabaseLoginsFail
        expr: max by (job) (countersign_database_logins_failing) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Workloads cannot get or renew their database logins, and lose the database when those expire.
          command: countersign check
          runbook: docs/RUNBOOKS.md#countersigndatabaseloginsfail

      # A version that lives less than a week raises no alert, because a job may replace it shortly before it expires.
      - alert: CountersignSecretExpires
        expr: max by (job) (countersign_secrets_expiring{lifetime="long"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A secret expires soon. Workloads will lose it unless somebody stores a new version.
          command: countersign check
          runbook: docs/RUNBOOKS.md#countersignsecretexpires

  - name: countersign-workloads
    rules:
      # The time of the earliest end vanishes with the last SVID. The second part keeps the alert firing then.
      - alert: CountersignWorkloadLosesIdentity
        expr: >-
          countersign_agent_svid_earliest_not_after_timestamp_seconds - time() < 600
          and increase(countersign_agent_renewal_failures_total[15m]) > 0
          or countersign_agent_svids == 0 and countersign_agent_ready == 0
          and max_over_time(countersign_agent_svids[6h]) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Agent {{ $labels.instance }} cannot renew an SVID that expires within ten minutes or has expired.
          command: countersign-agent health
          runbook: docs/RUNBOOKS.md#countersignworkloadlosesidentity

      # With short SVIDs the end is always near, but it moves. A proxy that was never ready has lost nothing.
      - alert: CountersignProxyLosesRules
        expr: >-
          countersign_proxy_rules_not_after_timestamp_seconds - time() < 600
          and countersign_proxy_rules_not_after_timestamp_seconds
          == countersign_proxy_rules_not_after_timestamp_seconds offset 10m
          or countersign_proxy_ready == 0 and max_over_time(countersign_proxy_ready[6h]) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Proxy {{ $labels.instance }} will reject every connection within ten minutes, or already does.
          command: countersign-agent health
          runbook: docs/RUNBOOKS.md#countersignproxylosesrules

      # A target is an agent or a proxy if it had their metrics within a day, whatever its job is called. One that
      # service discovery has removed, such as a deleted pod, has no "up" and raises nothing.
      - alert: CountersignAgentIsDown
        expr: up == 0 and max_over_time(countersign_agent_ready[1d])
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The agent {{ $labels.instance }} does not answer. Its workloads get no new SVIDs.
          command: countersign agent list
          runbook: docs/RUNBOOKS.md#countersignagentisdown

      - alert: CountersignProxyIsDown
        expr: up == 0 and max_over_time(countersign_proxy_ready[1d])
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The proxy {{ $labels.instance }} does not answer. Calls from and to its application fail.
          command: countersign intention traffic --since 15m
          runbook: docs/RUNBOOKS.md#countersignproxyisdown
