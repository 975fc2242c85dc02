# For promtool test rules. Each check names all alerts that fire at its time, so it also shows that the others are silent.
rule_files: [../../chart/monitoring/rules.yaml]
evaluation_interval: 1m
tests:
  - name: healthy, with short SVIDs, a short authority, refusals, a restart, an election and one burst of failures
    interval: 1m
    input_series:
      - {series: 'countersign_ready{job="m", instance="a"}', values: 1x120}
      - {series: 'countersign_ready{job="m", instance="b"}', values: 1x120}
      - {series: 'countersign_ready{job="m", instance="c"}', values: 1x20 stale _x5 0 1x92}
      - {series: 'countersign_members{job="m", instance="a", role="voter"}', values: 3x120}
      - {series: 'countersign_leader{job="m", instance="a"}', values: 1x20 0 1x98}
      - {series: 'countersign_degraded{job="m", instance="a"}', values: 0x120}
      - {series: 'countersign_audit_failures_total{job="m", instance="a"}', values: 0x120}
      - {series: 'countersign_kube_cluster_faults{job="m", instance="a", part="api"}', values: 0x120}
      - {series: 'countersign_disk_free_bytes{job="m", instance="a"}', values: 11x120}
      - {series: 'countersign_disk_size_bytes{job="m", instance="a"}', values: 100x120}
      - {series: 'countersign_authority_not_after_timestamp_seconds{job="m", state="active"}', values: 86400x120}
      - {series: 'countersign_issuance_duration_seconds_count{job="m", outcome="ok"}', values: 0+100x120}
      - {series: 'countersign_issuance_duration_seconds_count{job="m", outcome="refused"}', values: 0+900x120}
      - {series: 'countersign_issuance_duration_seconds_count{job="m", outcome="failed"}', values: 0+4x30 900+4x89}
      - {series: 'countersign_agent_svid_earliest_not_after_timestamp_seconds{instance="n"}', values: 300+60x120}
      - {series: 'countersign_agent_renewal_failures_total{instance="n"}', values: 0x120}
      - {series: 'countersign_agent_svids{instance="n"}', values: 3x60 0x59}
      - {series: 'countersign_agent_ready{instance="n"}', values: 1x120}
      - {series: 'countersign_proxy_rules_not_after_timestamp_seconds{instance="p"}', values: 300+60x120}
      - {series: 'countersign_proxy_ready{instance="p"}', values: 1x120}
      - {series: 'countersign_proxy_ready{instance="never ready"}', values: 0x120}
    promql_expr_test:
      - {eval_time: 2h, expr: 'max_over_time(ALERTS{alertstate="firing"}[2h])', exp_samples: []}

  - name: no member answers
    interval: 1m
    input_series: [{series: 'countersign_ready{job="m", instance="a"}', values: 1x4 stale}]
    promql_expr_test:
      - {eval_time: 5m, expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: []}
      - {eval_time: 6m, expr: *firing, exp_samples: [&cannot {labels: '{alertname="CountersignCannotIssue"}', value: 1}]}

  - name: one of two trust domains cannot issue
    interval: 1m
    input_series:
      - {series: 'countersign_ready{job="m", instance="a"}', values: 0x9}
      - {series: 'countersign_ready{job="other", instance="b"}', values: 1x9}
    promql_expr_test: [{eval_time: 2m, expr: *firing, exp_samples: [*cannot]}]

  - name: no leader, then two
    interval: 1m
    input_series:
      - &ready {series: 'countersign_ready{job="m", instance="a"}', values: 1x120}
      - {series: 'countersign_leader{job="m", instance="a"}', values: 0x4 1x9}
      - {series: 'countersign_leader{job="m", instance="b"}', values: 0x9 1x4}
    promql_expr_test:
      - {eval_time: 2m, expr: *firing, exp_samples: [&leader {labels: '{alertname="CountersignHasNoLeader"}', value: 1}]}
      - {eval_time: 7m, expr: *firing, exp_samples: []}
      - {eval_time: 12m, expr: *firing, exp_samples: [*leader]}

  - name: a member diverges and rebuilds, and its copy is removed
    interval: 1m
    input_series:
      - *ready
      - {series: 'countersign_state_diverged{job="m", instance="a"}', values: 0x4 1x4 0x9}
      - {series: 'countersign_state_saved_copies{job="m", instance="a"}', values: 0x9 1x4 0x4}
    promql_expr_test:
      - {eval_time: 4m, expr: *firing, exp_samples: []}
      - {eval_time: 7m, expr: *firing, exp_samples: [&diverged {labels: '{alertname="CountersignStateDiverged"}', value: 1}]}
      - {eval_time: 13m, expr: *firing, exp_samples: [*diverged]}
      - {eval_time: 17m, expr: *firing, exp_samples: []}

  - name: alerts name the member
    interval: 1m
    input_series:
      - {series: 'countersign_degraded{job="m", instance="a"}', values: 0x60}
      - {series: 'countersign_degraded{job="m", instance="b"}', values: 1x60}
      - {series: 'countersign_state_diverged{job="m", instance="c"}', values: 1x60}
      - {series: 'countersign_state_saved_copies{job="m", instance="c"}', values: 0x60}
    promql_expr_test:
      - eval_time: 40m
        expr: count by (alertname, instance) (ALERTS{alertstate="firing", instance!=""})
        exp_samples:
          - {labels: '{alertname="CountersignNeedsCare", instance="b"}', value: 1}
          - {labels: '{alertname="CountersignStateDiverged", instance="c"}', value: 1}

  - name: alerts name the members that are not ready, down or no longer discovered, and no agent
    interval: 1m
    input_series:
      - *ready
      - {series: 'countersign_members{job="m", instance="a", role="voter"}', values: 4x60}
      - {series: 'countersign_ready{job="m", instance="b"}', values: 0x60}
      - {series: 'countersign_ready{job="m", instance="c"}', values: 1 stale}
      - {series: 'countersign_ready{job="m", instance="d"}', values: 1 stale}
      - {series: 'countersign_ready{job="other", instance="e"}', values: 0x60}
      - {series: 'up{job="m", instance="a"}', values: 1x60}
      - {series: 'up{job="m", instance="b"}', values: 1x60}
      - {series: 'up{job="m", instance="c"}', values: 1 0x59}
      - {series: 'up{job="m", instance="agent"}', values: 0x60}
    alert_rule_test:
      - eval_time: 40m
        alertname: CountersignNoMemberToSpare
        exp_alerts:
          - exp_labels: {job: m, severity: critical}
            exp_annotations:
              summary: >-
                A member is down or cannot issue, and the cluster would not survive the loss of another.
                b is not ready or gone. c is not ready or gone. d is not ready or gone.
              command: countersign cluster status
              runbook: docs/RUNBOOKS.md#countersignnomembertospare
      - eval_time: 40m
        alertname: CountersignNeedsCare
        exp_alerts:
          - exp_labels: {job: m, severity: warning}
            exp_annotations:
              summary: >-
                A member is down or cannot issue.
                b is not ready or gone. c is not ready or gone. d is not ready or gone.
              command: countersign check
              runbook: docs/RUNBOOKS.md#countersignneedscare

  - name: of five members one is down, then two
    interval: 1m
    input_series:
      - *ready
      - {series: 'countersign_ready{job="m", instance="b"}', values: 1x120}
      - {series: 'countersign_ready{job="m", instance="c"}', values: 1x120}
      - {series: 'countersign_ready{job="m", instance="d"}', values: 1x40 stale}
      - {series: 'countersign_members{job="m", instance="a", role="voter"}', values: 5x120}
    promql_expr_test:
      - {eval_time: 40m, expr: *firing, exp_samples: [&care {labels: '{alertname="CountersignNeedsCare"}', value: 1}]}
      - {eval_time: 1h, expr: *firing, exp_samples: [*care, {labels: '{alertname="CountersignNoMemberToSpare"}', value: 1}]}

  - name: of three voters one is down, beside a ready member without a vote
    interval: 1m
    input_series:
      - *ready
      - {series: 'countersign_ready{job="m", instance="b"}', values: 1x120}
      - {series: 'countersign_ready{job="m", instance="d"}', values: 1x120}
      - {series: 'countersign_voter{job="m", instance="a"}', values: 1x120}
      - {series: 'countersign_voter{job="m", instance="d"}', values: 0x120}
      - {series: 'countersign_members{job="m", instance="a", role="voter"}', values: 3x120}
    promql_expr_test:
      - {eval_time: 1h, expr: *firing, exp_samples: [*care, {labels: '{alertname="CountersignNoMemberToSpare"}', value: 1}]}

  - name: a member that is meant to be alone
    interval: 1m
    input_series: [*ready, {series: 'countersign_members{job="m", instance="a", role="voter"}', values: 1x120}]
    promql_expr_test: [{eval_time: 1h, expr: *firing, exp_samples: []}]

  - name: a tenth of the requests fail, beside a flood of refusals
    interval: 1m
    input_series:
      - *ready
      - {series: 'countersign_issuance_duration_seconds_count{job="m", outcome="ok"}', values: 0+90x30}
      - {series: 'countersign_issuance_duration_seconds_count{job="m", outcome="refused"}', values: 0+9000x30}
      - {series: 'countersign_issuance_duration_seconds_count{job="m", outcome="failed"}', values: 0+10x30}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing, exp_samples: []}
      - {eval_time: 12m, expr: *firing, exp_samples: [{labels: '{alertname="CountersignIssuanceFails"}', value: 1}]}

  - name: an overdue authority enters its last week
    interval: 1m
    input_series:
      - *ready
      - {series: 'countersign_degraded{job="m", instance="a"}', values: 1x120}
      - {series: 'countersign_authority_not_after_timestamp_seconds{job="m", state="active"}', values: 606600x120}
      - {series: 'countersign_authority_not_after_timestamp_seconds{job="m", state="retiring"}', values: 9000x120}
    promql_expr_test:
      - {eval_time: 80m, expr: *firing, exp_samples: [*care]}
      - {eval_time: 2h, expr: *firing, exp_samples: [*care, {labels: '{alertname="CountersignAuthorityEnds"}', value: 1}]}

  - name: a dependency fails briefly, and later for longer on two members
    interval: 1m
    input_series:
      - *ready
      - {series: 'countersign_dependencies_failing{job="m", instance="a"}', values: 1x3 0x5 1x9 0x9}
      - {series: 'countersign_dependencies_failing{job="m", instance="b"}', values: 0x9 1x9 0x9}
    promql_expr_test:
      - {eval_time: 3m, expr: *firing, exp_samples: []}
      - {eval_time: 16m, expr: *firing, exp_samples: [{labels: '{alertname="CountersignDependencyFails"}', value: 1}]}
      - {eval_time: 21m, expr: *firing, exp_samples: []}

  - name: each of the other things that need care
    interval: 1m
    input_series:
      - *ready
      - {series: 'countersign_audit_failures_total{job="audit"}', values: 0+1x60}
      - {series: 'countersign_kube_cluster_faults{job="kube", part="api"}', values: 1x60}
      - {series: 'countersign_disk_free_bytes{job="disk"}', values: 9x60}
      - {series: 'countersign_disk_size_bytes{job="disk"}', values: 100x60}
    promql_expr_test:
      - {eval_time: 40m, expr: *firing, exp_samples: [{labels: '{alertname="CountersignNeedsCare"}', value: 3}]}

  - name: a joined cluster's CA pin needs care until it is replaced
    interval: 1m
    input_series:
      - *ready
      - {series: 'countersign_kube_cluster_faults{job="kube", part="api"}', values: 0x60}
      - {series: 'countersign_kube_cluster_faults{job="kube", part="pin"}', values: 1x40 0x19}
    promql_expr_test:
      - {eval_time: 40m, expr: *firing, exp_samples: [{labels: '{alertname="CountersignNeedsCare"}', value: 1}]}
      - {eval_time: 55m, expr: *firing, exp_samples: []}

  - name: a node is cut off until its SVIDs have ended
    interval: 1m
    input_series:
      - *ready
      - {series: 'countersign_agent_svid_earliest_not_after_timestamp_seconds{instance="n"}', values: 3600x59 stale}
      - {series: 'countersign_agent_renewal_failures_total{instance="n"}', values: 0x30 1+1x28 29x60}
      - {series: 'countersign_agent_svids{instance="n"}', values: 3x59 0x60}
      - {series: 'countersign_agent_ready{instance="n"}', values: 1x9 0x110}
      - {series: 'countersign_proxy_rules_not_after_timestamp_seconds{instance="p"}', values: 3600x59 stale}
      - {series: 'countersign_proxy_ready{instance="p"}', values: 1x59 0x60}
    promql_expr_test:
      - {eval_time: 50m, expr: *firing, exp_samples: []}
      - eval_time: 54m
        expr: *firing
        exp_samples: &lost
          - {labels: '{alertname="CountersignWorkloadLosesIdentity"}', value: 1}
          - {labels: '{alertname="CountersignProxyLosesRules"}', value: 1}
      - {eval_time: 61m, expr: *firing, exp_samples: *lost}
      - {eval_time: 2h, expr: *firing, exp_samples: *lost}

  - name: an agent and a proxy die and come back; others restart, are removed, or are not ours
    interval: 1m
    input_series:
      - *ready
      - {series: 'up{job="a", instance="dies"}', values: 1x9 0x99 1x10}
      - {series: 'countersign_agent_ready{job="a", instance="dies"}', values: 1x9 stale _x99 1x10}
      - {series: 'up{job="p", instance="dies"}', values: 1x29 0x79 1x10}
      - {series: 'countersign_proxy_ready{job="p", instance="dies"}', values: 1x29 stale _x79 1x10}
      - {series: 'up{job="a", instance="restarts"}', values: 1x9 0x2 1x107}
      - {series: 'countersign_agent_ready{job="a", instance="restarts"}', values: 1x9 stale _x2 1x107}
      - {series: 'up{job="p", instance="ip", pod="deleted"}', values: 1x9 0 stale}
      - {series: 'countersign_proxy_ready{job="p", instance="ip", pod="deleted"}', values: 1x9 stale}
      - {series: 'up{job="p", instance="ip", pod="another"}', values: 0x120}
    promql_expr_test:
      - {eval_time: 14m, expr: *firing, exp_samples: []}
      - {eval_time: 16m, expr: *firing, exp_samples: [&agent {labels: '{alertname="CountersignAgentIsDown"}', value: 1}]}
      - {eval_time: 100m, expr: *firing, exp_samples: [*agent, {labels: '{alertname="CountersignProxyIsDown"}', value: 1}]}
      - {eval_time: 115m, expr: *firing, exp_samples: []}

  - name: a secret nears its expiry and is replaced; short-lived secrets raise nothing
    interval: 1m
    input_series:
      - *ready
      - {series: 'countersign_secrets_expiring{job="m", instance="a", lifetime="short"}', values: 3x120}
      - {series: 'countersign_secrets_expiring{job="m", instance="a", lifetime="long"}', values: 0x29 2x29 0x60}
      - {series: 'countersign_secrets_expiring{job="m", instance="b", lifetime="long"}', values: 0x29 2x29 0x60}
    promql_expr_test:
      - {eval_time: 32m, expr: *firing, exp_samples: []}
      - {eval_time: 40m, expr: *firing, exp_samples: [{labels: '{alertname="CountersignSecretExpires"}', value: 1}]}
      - {eval_time: 65m, expr: *firing, exp_samples: []}

  - name: one member fails to renew database logins, first briefly and then for ten minutes
    interval: 1m
    input_series:
      - *ready
      - {series: 'countersign_database_logins_failing{job="m", instance="a"}', values: 0x9 1 0x18 1x9 0x20}
      - {series: 'countersign_database_logins_failing{job="m", instance="b"}', values: 0x60}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing, exp_samples: []}
      - {eval_time: 31m, expr: *firing, exp_samples: [{labels: '{alertname="CountersignDatabaseLoginsFail"}', value: 1}]}
      - {eval_time: 41m, expr: *firing, exp_samples: []}

  - name: one member sees calls fail, first briefly and then for ten minutes
    interval: 1m
    input_series:
      - *ready
      - {series: 'countersign_workloads_failing{job="m", instance="a"}', values: 0x9 1 0x18 2x9 0x20}
      - {series: 'countersign_workloads_failing{job="m", instance="b"}', values: 0x60}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing, exp_samples: []}
      - {eval_time: 31m, expr: *firing, exp_samples: [{labels: '{alertname="CountersignWorkloadsFail"}', value: 1}]}
      - {eval_time: 41m, expr: *firing, exp_samples: []}
