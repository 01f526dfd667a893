# Alert rules for Prometheus. `prometheus.yml` beside this file has the jobs and the label `cluster` that they use.
# The severity `page` should wake an operator, and `ticket` can wait for the next working day.
# The rules round the result of `increase`, because Prometheus extrapolates it: 5 events can count as 5.08.
groups:
  - name: leasehold
    rules:
      # The first part lists the clusters: by their targets, and by their recent metrics, because service discovery can
      # drop dead targets. A ready follower proves that there is a leader, even if Prometheus cannot reach that leader.
      - alert: NoLeader
        expr: |
          count by (cluster) (up{job="leasehold-node"} or last_over_time(leasehold_is_leader[1h]))
          unless on (cluster) (leasehold_is_leader + leasehold_ready > 0)
        for: 30s
        labels: {service: leasehold, severity: page}
        annotations:
          summary: "None of {{ $value }} nodes reports a leader. No lease is granted or renewed."
          runbook: docs/alerts.md#noleader

      - alert: StoreDown
        expr: |
          count by (cluster) (up{job="leasehold-store"} or last_over_time(leasehold_store_writable[1h]))
          unless on (cluster) (leasehold_store_writable == 1 or leasehold_store_unbound == 1)
        for: 1m
        labels: {service: leasehold, severity: page}
        annotations:
          summary: "None of {{ $value }} stores accepts writes."
          runbook: docs/alerts.md#storedown

      - alert: StoreUnbound
        expr: leasehold_store_unbound == 1
        for: 1m
        labels: {service: leasehold, severity: page}
        annotations:
          summary: "The store {{ $labels.instance }} is unbound. Mount its volume and restart it, restore a backup, or run `leasehold data adopt`."
          runbook: docs/alerts.md#storeunbound

      # The window is shorter than `for`, so that errors during a single failover do not fire the alert.
      - alert: Faults
        expr: |
          sum by (cluster, job) (rate(leasehold_requests_total{outcome="fault"}[2m]))
          / sum by (cluster, job) (rate(leasehold_requests_total[2m])) > 0.01
        for: 5m
        labels: {service: leasehold, severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} fail with a server fault."
          runbook: docs/alerts.md#faults

      # The window is shorter than `for`, so that a single clock step on the Prometheus host is ignored. The second line requires
      # a drift of 0.2 s, because the jitter of a few scrapes looks like a wrong rate.
      - alert: ClockRate
        expr: |
          abs(deriv(leasehold_clock_raw_seconds[5m]) - 1) > 0.001
          and abs(deriv(leasehold_clock_raw_seconds[5m]) - 1) * (leasehold_clock_raw_seconds - min_over_time(leasehold_clock_raw_seconds[5m])) > 0.2
          unless resets(leasehold_clock_raw_seconds[5m]) > 0
        for: 15m
        labels: {service: leasehold, severity: page}
        annotations:
          summary: "The clock rates of {{ $labels.instance }} and Prometheus differ by {{ $value | humanizePercentage }}. The limit is 0.1%."
          runbook: docs/alerts.md#clockrate

      - alert: DiskLow
        expr: leasehold_disk_free_bytes < 2^30
        for: 5m
        labels: {service: leasehold, severity: page}
        annotations:
          summary: "The disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B free."
          runbook: docs/alerts.md#disklow

      - alert: ServerDown
        expr: up{job=~"leasehold-(node|store)"} == 0
        for: 5m
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "Prometheus gets no metrics from {{ $labels.instance }}."
          runbook: docs/alerts.md#serverdown

      - alert: PeerUnreachable
        expr: leasehold_peer_reachable == 0
        for: 5m
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "The node {{ $labels.instance }} cannot reach the member {{ $labels.peer }}."
          runbook: docs/alerts.md#peerunreachable

      # `last_over_time` covers the gap during a leader change. The second line exempts a cluster of one node, which has no peer.
      - alert: NoSpareVoter
        expr: |
          max by (cluster) (last_over_time(leasehold_spare_voters[1m])) == 0
          and on (cluster) leasehold_peer_reachable
        for: 10m
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "The cluster has {{ $value }} spare voters. It loses its quorum if one more node fails."
          runbook: docs/alerts.md#nosparevoter

      - alert: LeaderFlaps
        expr: round(max by (cluster) (increase(leasehold_leader_changes_total[15m]))) > 5
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "The leader has changed {{ $value }} times in 15 minutes."
          runbook: docs/alerts.md#leaderflaps

      - alert: SlowMember
        expr: |
          (
            label_replace(histogram_quantile(0.99, rate(leasehold_sync_duration_seconds_bucket[5m])), "cause", "sync", "", "")
            or label_replace(histogram_quantile(0.99, rate(leasehold_pause_duration_seconds_bucket[5m])), "cause", "pause", "", "")
            or label_replace(histogram_quantile(0.99, rate(leasehold_peer_round_trip_duration_seconds_bucket[5m])), "cause", "round trip", "", "")
          ) > ignoring (cause, peer) group_left () (leasehold_election_min_seconds / 3)
        for: 10m
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: >-
            On {{ $labels.instance }}, a {{ $labels.cause }}{{ with $labels.peer }} to {{ . }}{{ end }} takes
            {{ $value | humanizeDuration }} (p99). The limit is a third of election_min.
          runbook: docs/alerts.md#slowmember

      - alert: LateRenewals
        expr: |
          sum by (cluster) (rate(leasehold_renewals_total{late="true"}[5m]))
          / sum by (cluster) (rate(leasehold_renewals_total[5m])) > 0.01
        for: 10m
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the renewals arrive with less than a third of the ttl left."
          runbook: docs/alerts.md#laterenewals

      # `gave_up` does not count, because such a claim never had a lease.
      - alert: LeasesExpire
        expr: |
          sum by (cluster, prefix) (increase(leasehold_claims_ended_total{reason="expired"}[15m]))
          / sum by (cluster, prefix) (increase(leasehold_claims_ended_total{reason!="gave_up"}[15m])) > 0.05
          and round(sum by (cluster, prefix) (increase(leasehold_claims_ended_total{reason="expired"}[15m]))) >= 10
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the leases with the prefix {{ $labels.prefix }} end by expiry."
          runbook: docs/alerts.md#leasesexpire

      # Only the leader's value counts, because a node that is cut off keeps its last one.
      - alert: ShardsUnowned
        expr: max by (cluster, prefix) (leasehold_unowned_shards and on (cluster, instance) leasehold_is_leader == 1) > 0
        for: 5m
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "Shards with the prefix {{ $labels.prefix }} have no owner: {{ $value }}."
          runbook: docs/alerts.md#shardsunowned

      # The window covers the moments in which a failing worker tries its full share again.
      - alert: WorkersLimited
        expr: max by (cluster, prefix) (max_over_time(leasehold_limited_shard_workers[3m]) and on (cluster, instance) leasehold_is_leader == 1) > 0
        for: 10m
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "Shard workers with the prefix {{ $labels.prefix }} have work that fails or hangs: {{ $value }}."
          runbook: docs/alerts.md#workerslimited

      - alert: LateWrite
        expr: round(sum by (cluster, prefix) (increase(leasehold_stale_refusals_total[15m]))) > 0
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "The store has refused stale tokens for the prefix {{ $labels.prefix }}: {{ $value }} in 15 minutes."
          runbook: docs/alerts.md#latewrite

      # The threshold is below a half, because one client gets at most half of a limit.
      - alert: NearLimit
        expr: max by (cluster, job, limit) (leasehold_limit_used{limit!="resources_max"} / (leasehold_limit_max > 0)) > 0.4
        for: 10m
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of {{ $labels.limit }} is in use on {{ $labels.job }}. One client gets at most 50%."
          runbook: docs/alerts.md#nearlimit

      - alert: StoreManyResources
        expr: leasehold_limit_used{limit="resources_max"} / leasehold_limit_max > 0.4
        for: 10m
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "The store {{ $labels.instance }} uses {{ $value | humanizePercentage }} of resources_max. Delete unused data, or raise the limit before 50%."
          runbook: docs/alerts.md#storemanyresources

      - alert: LimitReached
        expr: round(sum by (cluster, job, limit) (increase(leasehold_limit_reached_total[15m]))) > 0
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "{{ $labels.job }} has refused requests because of {{ $labels.limit }}: {{ $value }} in 15 minutes."
          runbook: docs/alerts.md#limitreached

      # Only one server records a backup, and a restart resets its gauge to 0. So the first line takes the maximum over all servers and
      # a day. The second line exempts a removed cluster. `for` gives a new cluster a day for its first backup.
      - alert: BackupOld
        expr: |
          time() - max by (cluster, job) (max_over_time(leasehold_last_backup_timestamp_seconds[26h])) > 26 * 3600
          and on (cluster, job) last_over_time(leasehold_last_backup_timestamp_seconds[2h])
        for: 26h
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "The daily backup of {{ $labels.job }} is missing."
          runbook: docs/alerts.md#backupold

      - alert: CertificateEnds
        expr: leasehold_certificate_expiry_timestamp_seconds and leasehold_certificate_remaining_lifetime_ratio < 0.2
        for: 10m
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "The certificate {{ $labels.file }} of {{ $labels.instance }} expires at {{ $value | humanizeTimestamp }}."
          runbook: docs/alerts.md#certificateends

      - alert: InvalidFile
        expr: leasehold_file_invalid == 1
        for: 5m
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot reload {{ $labels.file }}, or that certificate lacks its advertised host."
          runbook: docs/alerts.md#invalidfile

      - alert: IssuerKeys
        expr: leasehold_issuer_keys_failing == 1
        for: 15m
        labels: {service: leasehold, severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot fetch the keys of the issuer {{ $labels.issuer }}."
          runbook: docs/alerts.md#issuerkeys
