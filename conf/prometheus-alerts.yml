# Prometheus alerting rules for sipherd; see docs/monitoring.md. List this file under `rule_files`.
groups:
  - name: sipherd
    rules:
      - alert: SipherdNotServing
        expr: sipherd_serving == 0 and sipherd_handing_over == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not serve SIP traffic. Run `sipherd health` there."
      - alert: SipherdNoNodeServes
        expr: sipherd_virtual_ips_unserved > 0
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "No node serves a virtual IP. `sipherd health` on {{ $labels.instance }} names the reason and the command."
      - alert: SipherdTablesMissing
        expr: sipherd_impaired{cause="tables"} == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} rejects requests with 503 because a database table is missing."
      - alert: SipherdCannotWriteCdrs
        expr: sipherd_impaired{cause=~"cdr_file|cdr_tables"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write CDRs, or its database lacks some ({{ $labels.cause }})."
      - alert: SipherdCdrCopiesBehind
        expr: sipherd_cdr_copy_lag_seconds > 30 or rate(sipherd_cdr_copy_failures_total[2m]) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "CDRs are not being copied. Run `sipherd cdr status` on {{ $labels.instance }} and its peers."
      - alert: SipherdCdrCopiesIncomplete
        expr: sipherd_cdr_copy_gaps > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "CDRs may be missing. Run `sipherd cdr status` on {{ $labels.instance }}."
      - alert: SipherdCdrSpaceLow
        expr: sipherd_cdr_space_problems > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The space for CDRs will not last 14 days. Run `sipherd cdr status` on {{ $labels.instance }}."
      - alert: SipherdCdrCopiesFull
        expr: increase(sipherd_cdr_copies_deleted_early_total[1d]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} deletes CDR copies early. Raise [dialog] cdr_copy_bytes, or lower cdr_copy_days."
      - alert: SipherdProvisioningOutdated
        expr: sipherd_impaired{cause=~"provisioning|gateways|database_lock"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses outdated users or routes ({{ $labels.cause }})."
      - alert: SipherdHandingOver
        expr: sipherd_handing_over == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is impaired and leaves its traffic to a peer."
      - alert: SipherdDatabaseDown
        expr: sipherd_database_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach the database {{ $labels.database }}."
      - alert: SipherdClusterDegraded
        expr: sipherd_cluster_synced == 0 or sipherd_peer_up == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach a peer, or is not synchronised."
      - alert: SipherdFailoverNotReady
        expr: sipherd_failover_ready == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A failover is at risk. Run `sipherd ctl cluster_status` on {{ $labels.instance }}."
      - alert: SipherdCertificateExpiring
        expr: sipherd_certificate_days_left < 14 and sipherd_certificates > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A TLS certificate of {{ $labels.instance }} has {{ $value }} days left. Renew it."
      - alert: SipherdCertificateExpired
        expr: sipherd_certificate_days_left == 0 and sipherd_certificates > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A TLS certificate of {{ $labels.instance }} has expired, or expires within a day."
      - alert: SipherdNeedsAttention
        expr: sipherd_warnings > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has warnings. Run `sipherd ctl warnings` there."
      - alert: SipherdSpendingAlert
        expr: max by (account, source) (sipherd_spending_alert) == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.account }} has reached its spending cap or calls unusually, from {{ $labels.source }}. Run `sipherd ctl warnings`."
      - alert: SipherdGatewayDown
        expr: sipherd_gateway_up == 0 and sipherd_gateway_enabled == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The gateway {{ $labels.gateway }} is down."
      - alert: SipherdLocationTableAlmostFull
        expr: sipherd_table_fill_ratio{table="location"} > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Raise [location] capacity on {{ $labels.instance }}."
      - alert: SipherdDialogTableAlmostFull
        expr: sipherd_table_fill_ratio{table=~"dialogs|subscriptions"} > 0.9
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Raise [dialog] capacity on {{ $labels.instance }}."
      - alert: SipherdDialogTableFull
        expr: increase(sipherd_dialogs_untracked_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} rejects calls or cannot bill them. Its log names the accounts."
      - alert: SipherdCallEndUnconfirmed
        expr: increase(sipherd_unconfirmed_ends_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A gateway may still be billing a call that {{ $labels.instance }} has ended. Its log names the call."
      - alert: SipherdTableAlmostFull
        expr: sipherd_table_fill_ratio{table!~"location|dialogs|subscriptions|dns"} > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.table }}.table is almost full on {{ $labels.instance }}."
      - alert: SipherdRejectingRecords
        expr: increase(sipherd_table_rejected_records_total{table!="answers"}[10m]) > 0 or increase(sipherd_pipes_full_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "A full table rejects registrations, calls or subscriptions on {{ $labels.instance }}."
      - alert: SipherdEvictingRecords
        expr: increase(sipherd_tables_full_total[10m]) > 0 or increase(sipherd_nonces_evicted_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A policy table or the nonce table is full, and loses records or writes on {{ $labels.instance }}."
      - alert: SipherdMemoryAlmostExhausted
        expr: sipherd_process_memory_bytes / sipherd_process_memory_capacity_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.process }} on {{ $labels.instance }} is near its memory limit."
      - alert: SipherdDnsFailing
        expr: rate(sipherd_dns_failures_total[5m]) / rate(sipherd_dns_queries_total[5m]) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "DNS fails on {{ $labels.instance }}, which uses the last known addresses."
      - alert: SipherdLosingMessages
        expr: rate(sipherd_receive_drops_total[5m]) > 0 or rate(sipherd_inbox_full_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A receive queue or a worker's inbox overflows on {{ $labels.instance }}."
      - alert: SipherdOverloaded
        expr: rate(sipherd_shed_answered_total[5m]) > 0 or rate(sipherd_shed_late_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Overload control rejects or drops requests on {{ $labels.instance }}."
      - alert: SipherdSlow
        expr: histogram_quantile(0.99, rate(sipherd_queue_delay_seconds_bucket[5m])) > 0.02
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The 99th percentile of the queue delay exceeds 20 ms on {{ $labels.instance }}."
      - alert: SipherdCrashing
        expr: increase(sipherd_restarts_total[10m]) > 3 or increase(sipherd_internal_errors_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Processes keep restarting, or sipherd has hit a bug, on {{ $labels.instance }}."
      - alert: SipherdPolicyFailing
        expr: increase(sipherd_policy_errors_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The policy raises errors on {{ $labels.instance }}. Search its log for `policy failed`."
      - alert: SipherdPolicyFailingOften
        expr: increase(sipherd_policy_errors_total[5m]) > 10
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Requests get 500 on {{ $labels.instance }}, because the policy fails. Undo its last change."
      - alert: SipherdTaskFailing
        expr: sum without (reason) (rate(sipherd_task_failures_total[5m])) / rate(sipherd_task_seconds_count[5m]) > 0.1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "More than a tenth of the calls of the task {{ $labels.task }} fail on {{ $labels.instance }}."
      - alert: SipherdTaskRestarting
        expr: increase(sipherd_task_restarts_total[10m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "The task {{ $labels.task }} keeps crashing, hanging or leaking on {{ $labels.instance }}."
