# Tests that each alert fires only when it should: `promtool test rules tests/system/monitoring/alerts.test.yml`. A series has one value a minute.
# `5+2x3` means 5 7 9 11, `1x3` means 1 1 1 1, and `stale` is a failed scrape.
rule_files: [../../../deploy/monitoring/alerts.yml]
evaluation_interval: 30s

tests:
  - name: NoLeader fires for the cluster without a leader, and not during an election
    interval: 1m
    input_series:
      - {series: 'leasehold_is_leader{cluster="a", instance="host-1"}', values: 1 1 0x8}
      - {series: 'leasehold_ready{cluster="a", instance="host-1"}', values: 1 1 0x8}
      - {series: 'leasehold_is_leader{cluster="a", instance="host-2"}', values: 0x10}
      - {series: 'leasehold_ready{cluster="a", instance="host-2"}', values: 1 1 0x8}
      - {series: 'leasehold_ready{cluster="a", instance="store"}', values: 1x10}
      - {series: 'leasehold_is_leader{cluster="b", instance="host-3"}', values: 1x10}
      - {series: 'leasehold_ready{cluster="b", instance="host-3"}', values: 1x10}
    alert_rule_test:
      - {alertname: NoLeader, eval_time: 2m}
      - alertname: NoLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: page, cluster: a}
            exp_annotations: &no-leader
              summary: None of 2 nodes reports a leader. No lease is granted or renewed.
              runbook: docs/alerts.md#noleader

  - name: NoLeader fires if no node has ever answered, or all targets have vanished, also without the label cluster
    interval: 1m
    input_series:
      - {series: 'up{job="leasehold-node", instance="host-1"}', values: 0x10}
      - {series: 'up{job="leasehold-node", instance="host-2"}', values: 0x10}
      - {series: 'leasehold_is_leader{cluster="b", instance="host-3"}', values: 1 stale}
      - {series: 'leasehold_ready{cluster="b", instance="host-3"}', values: 1 stale}
      - {series: 'leasehold_is_leader{cluster="b", instance="host-4"}', values: 0 stale}
    alert_rule_test:
      - alertname: NoLeader
        eval_time: 10m
        exp_alerts:
          - {exp_labels: {service: leasehold, severity: page}, exp_annotations: *no-leader}
          - {exp_labels: {service: leasehold, severity: page, cluster: b}, exp_annotations: *no-leader}

  - name: If only the scrape of the leader fails, ServerDown fires and nobody is woken, also without a store
    interval: 1m
    input_series:
      - {series: 'up{job="leasehold-node", instance="host-1"}', values: 0x10}
      - {series: 'up{job="leasehold-node", instance="host-2"}', values: 1x10}
      - {series: 'up{job="another-service", instance="host-3"}', values: 0x10}
      - {series: 'leasehold_is_leader{job="leasehold-node", instance="host-2"}', values: 0x10}
      - {series: 'leasehold_ready{job="leasehold-node", instance="host-2"}', values: 1x10}
    alert_rule_test:
      - {alertname: NoLeader, eval_time: 10m}
      - {alertname: StoreDown, eval_time: 10m}
      - {alertname: ServerDown, eval_time: 4m}
      - alertname: ServerDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, job: leasehold-node, instance: host-1}
            exp_annotations:
              summary: Prometheus gets no metrics from host-1.
              runbook: docs/alerts.md#serverdown

  - name: StoreDown fires when the last writable store of a cluster fails
    interval: 1m
    input_series:
      - {series: 'up{job="leasehold-store", cluster="a", instance="host-1"}', values: 0x10}
      - {series: 'up{job="leasehold-store", cluster="a", instance="host-2"}', values: 1x10}
      - {series: 'leasehold_store_writable{job="leasehold-store", cluster="a", instance="host-2"}', values: 1x5 0x4}
      - {series: 'leasehold_store_writable{job="leasehold-store", cluster="b", instance="host-3"}', values: 1x10}
    alert_rule_test:
      - {alertname: StoreDown, eval_time: 5m}
      - alertname: StoreDown
        eval_time: 8m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: page, cluster: a}
            exp_annotations:
              summary: None of 2 stores accepts writes.
              runbook: docs/alerts.md#storedown

  - name: StoreUnbound fires in place of StoreDown for a store that has lost its volume
    interval: 1m
    input_series:
      - {series: 'leasehold_store_writable{instance="host-1"}', values: 1x5 0x4}
      - {series: 'leasehold_store_unbound{instance="host-1"}', values: 0x5 1x4}
    alert_rule_test:
      - {alertname: StoreUnbound, eval_time: 5m}
      - {alertname: StoreDown, eval_time: 8m}
      - alertname: StoreUnbound
        eval_time: 8m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: page, instance: host-1}
            exp_annotations:
              summary: The store host-1 is unbound. Mount its volume and restart it, restore a backup, or run `leasehold data adopt`.
              runbook: docs/alerts.md#storeunbound

  - name: Faults fires for a failing store beside busy nodes, and not for refusals, one failover or an idle cluster
    interval: 1m
    input_series:
      - {series: 'leasehold_requests_total{cluster="a", job="store", outcome="ok"}', values: 0+95x10}
      - {series: 'leasehold_requests_total{cluster="a", job="store", outcome="fault"}', values: 0+5x10}
      - {series: 'leasehold_requests_total{cluster="a", job="node", outcome="refused"}', values: 0+9000x10}
      - {series: 'leasehold_requests_total{cluster="a", job="node", outcome="fault"}', values: 0 0 2000 4000x7}
      - {series: 'leasehold_requests_total{cluster="idle", job="node", outcome="fault"}', values: 7x10}
    alert_rule_test:
      - {alertname: Faults, eval_time: 4m}
      - alertname: Faults
        eval_time: 7m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: page, cluster: a, job: store}
            exp_annotations:
              summary: 5% of the requests to store fail with a server fault.
              runbook: docs/alerts.md#faults

  - name: ClockRate fires for a fast and for a slow clock
    interval: 1m
    input_series:
      - {series: 'leasehold_clock_raw_seconds{instance="fast"}', values: 1000+60.12x20}
      - {series: 'leasehold_clock_raw_seconds{instance="slow"}', values: 1000+59.4x20}
    alert_rule_test:
      - alertname: ClockRate
        eval_time: 20m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: page, instance: fast}
            exp_annotations:
              summary: The clock rates of fast and Prometheus differ by 0.2%. The limit is 0.1%.
              runbook: docs/alerts.md#clockrate
          - exp_labels: {service: leasehold, severity: page, instance: slow}
            exp_annotations:
              summary: The clock rates of slow and Prometheus differ by 1%. The limit is 0.1%.
              runbook: docs/alerts.md#clockrate

  - name: ClockRate ignores an allowed error, a step of the time of Prometheus, and restarts
    interval: 1m
    input_series:
      - {series: 'leasehold_clock_raw_seconds{instance="allowed"}', values: 1000+60.03x30}
      - {series: 'leasehold_clock_raw_seconds{instance="step"}', values: 1000+60x10 1670+60x19}
      - {series: 'leasehold_clock_raw_seconds{instance="restarts"}', values: 0+60x3 0+60x3 0+60x3 0+60x3 0+60x3 0+60x3 0+60x6}
    alert_rule_test:
      - {alertname: ClockRate, eval_time: 20m}
      - {alertname: ClockRate, eval_time: 27m}

  - name: DiskLow fires below 1 GiB
    interval: 1m
    input_series:
      - {series: 'leasehold_disk_free_bytes{instance="host-1"}', values: 1073741824x9 536870912x9}
    alert_rule_test:
      - {alertname: DiskLow, eval_time: 9m}
      - alertname: DiskLow
        eval_time: 16m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: page, instance: host-1}
            exp_annotations:
              summary: The disk of host-1 has only 512MiB free.
              runbook: docs/alerts.md#disklow

  - name: PeerUnreachable names the broken link, and ignores a restart
    interval: 1m
    input_series:
      - {series: 'leasehold_peer_reachable{instance="host-1", peer="lease-2"}', values: 1 0 0 0 1x16}
      - {series: 'leasehold_peer_reachable{instance="host-1", peer="lease-3"}', values: 1x9 0x10}
    alert_rule_test:
      - {alertname: PeerUnreachable, eval_time: 3m}
      - alertname: PeerUnreachable
        eval_time: 16m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, instance: host-1, peer: lease-3}
            exp_annotations:
              summary: The node host-1 cannot reach the member lease-3.
              runbook: docs/alerts.md#peerunreachable

  - name: NoSpareVoter fires across a failover, and not for a cluster of one node
    interval: 1m
    input_series:
      - {series: 'leasehold_spare_voters{cluster="a", instance="host-1"}', values: 1x10 0x4 stale}
      - {series: 'leasehold_spare_voters{cluster="a", instance="host-2"}', values: _x16 0x10}
      - {series: 'leasehold_peer_reachable{cluster="a", instance="host-1", peer="lease-2"}', values: 1x26}
      - {series: 'leasehold_spare_voters{cluster="single", instance="host-4"}', values: 0x26}
    alert_rule_test:
      - {alertname: NoSpareVoter, eval_time: 11m}
      - alertname: NoSpareVoter
        eval_time: 23m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, cluster: a}
            exp_annotations:
              summary: The cluster has 0 spare voters. It loses its quorum if one more node fails.
              runbook: docs/alerts.md#nosparevoter

  - name: LeaderFlaps fires at the sixth change, however many nodes count it
    interval: 1m
    input_series:
      - {series: 'leasehold_leader_changes_total{instance="host-1"}', values: 9x15 10+1x4 14 15x5}
      - {series: 'leasehold_leader_changes_total{instance="host-2"}', values: 9x15 10 11 0 1 2 2 3x5}
    alert_rule_test:
      - {alertname: LeaderFlaps, eval_time: 21m30s}
      - alertname: LeaderFlaps
        eval_time: 23m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket}
            exp_annotations:
              summary: The leader has changed 6 times in 15 minutes.
              runbook: docs/alerts.md#leaderflaps

  - name: SlowMember names each cause, and respects the election_min of each node
    interval: 1m
    input_series:
      - {series: 'leasehold_election_min_seconds{instance="host-1"}', values: 0.15x15}
      - {series: 'leasehold_sync_duration_seconds_bucket{instance="host-1", le="0.1"}', values: 0+99x15}
      - {series: 'leasehold_sync_duration_seconds_bucket{instance="host-1", le="+Inf"}', values: 0+100x15}
      - {series: 'leasehold_pause_duration_seconds_bucket{instance="host-1", le="0.25"}', values: 0+99x15}
      - {series: 'leasehold_pause_duration_seconds_bucket{instance="host-1", le="+Inf"}', values: 0+100x15}
      - {series: 'leasehold_peer_round_trip_duration_seconds_bucket{instance="host-1", peer="far", le="1"}', values: 0+50x15}
      - {series: 'leasehold_peer_round_trip_duration_seconds_bucket{instance="host-1", peer="far", le="+Inf"}', values: 0+100x15}
      - {series: 'leasehold_peer_round_trip_duration_seconds_bucket{instance="host-1", peer="idle", le="1"}', values: 5x15}
      - {series: 'leasehold_peer_round_trip_duration_seconds_bucket{instance="host-1", peer="idle", le="+Inf"}', values: 9x15}
      - {series: 'leasehold_election_min_seconds{instance="host-2"}', values: 0.5x15}
      - {series: 'leasehold_sync_duration_seconds_bucket{instance="host-2", le="0.1"}', values: 0+99x15}
      - {series: 'leasehold_sync_duration_seconds_bucket{instance="host-2", le="+Inf"}', values: 0+100x15}
    alert_rule_test:
      - {alertname: SlowMember, eval_time: 9m}
      - alertname: SlowMember
        eval_time: 15m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, instance: host-1, cause: sync}
            exp_annotations:
              summary: On host-1, a sync takes 100ms (p99). The limit is a third of election_min.
              runbook: docs/alerts.md#slowmember
          - exp_labels: {service: leasehold, severity: ticket, instance: host-1, cause: pause}
            exp_annotations:
              summary: On host-1, a pause takes 250ms (p99). The limit is a third of election_min.
              runbook: docs/alerts.md#slowmember
          - exp_labels: {service: leasehold, severity: ticket, instance: host-1, cause: round trip, peer: far}
            exp_annotations:
              summary: On host-1, a round trip to far takes 1s (p99). The limit is a third of election_min.
              runbook: docs/alerts.md#slowmember

  - name: LateRenewals fires above 1 %, and not for one late renewal in an idle cluster
    interval: 1m
    input_series:
      - {series: 'leasehold_renewals_total{cluster="a", late="false"}', values: 0+98x15}
      - {series: 'leasehold_renewals_total{cluster="a", late="true"}', values: 0+2x15}
      - {series: 'leasehold_renewals_total{cluster="b", late="false"}', values: 0+200x15}
      - {series: 'leasehold_renewals_total{cluster="b", late="true"}', values: 0+1x15}
      - {series: 'leasehold_renewals_total{cluster="idle", late="true"}', values: 0 1x14}
    alert_rule_test:
      - {alertname: LateRenewals, eval_time: 9m}
      - alertname: LateRenewals
        eval_time: 12m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, cluster: a}
            exp_annotations:
              summary: 2% of the renewals arrive with less than a third of the ttl left.
              runbook: docs/alerts.md#laterenewals

  - name: LeasesExpire needs ten expiries and 5 % of the ends, and claims that gave up do not hide them
    interval: 1m
    input_series:
      - {series: 'leasehold_claims_ended_total{prefix="jobs/", reason="expired"}', values: 0+1x15}
      - {series: 'leasehold_claims_ended_total{prefix="jobs/", reason="released"}', values: 0+9x15}
      - {series: 'leasehold_claims_ended_total{prefix="jobs/", reason="gave_up"}', values: 0+1000x15}
      - {series: 'leasehold_claims_ended_total{prefix="busy/", reason="expired"}', values: 0+10x15}
      - {series: 'leasehold_claims_ended_total{prefix="busy/", reason="released"}', values: 0+1000x15}
    alert_rule_test:
      - {alertname: LeasesExpire, eval_time: 9m}
      - alertname: LeasesExpire
        eval_time: 10m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, prefix: jobs/}
            exp_annotations:
              summary: 10% of the leases with the prefix jobs/ end by expiry.
              runbook: docs/alerts.md#leasesexpire

  - name: ShardsUnowned and WorkersLimited believe only the leader, and ignore short problems
    interval: 1m
    input_series:
      - {series: 'leasehold_is_leader{instance="a"}', values: 1x30}
      - {series: 'leasehold_is_leader{instance="b"}', values: 0x30}
      - {series: 'leasehold_unowned_shards{instance="a", prefix="orders"}', values: 9x3 0x5 40x20}
      - {series: 'leasehold_unowned_shards{instance="b", prefix="orders"}', values: 99x30}
      - {series: 'leasehold_limited_shard_workers{instance="a", prefix="orders"}', values: 20x2 0x6 1x5 0 1x13}
      - {series: 'leasehold_limited_shard_workers{instance="b", prefix="orders"}', values: 9x30}
    alert_rule_test:
      - {alertname: ShardsUnowned, eval_time: 14m}
      - alertname: ShardsUnowned
        eval_time: 15m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, prefix: orders}
            exp_annotations:
              summary: "Shards with the prefix orders have no owner: 40."
              runbook: docs/alerts.md#shardsunowned
      - {alertname: WorkersLimited, eval_time: 19m}
      - alertname: WorkersLimited
        eval_time: 20m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, prefix: orders}
            exp_annotations:
              summary: "Shard workers with the prefix orders have work that fails or hangs: 1."
              runbook: docs/alerts.md#workerslimited

  - name: LateWrite and LimitReached fire for 15 minutes after one refusal, and not after a restart
    interval: 1m
    input_series:
      - {series: 'leasehold_stale_refusals_total{prefix="jobs/"}', values: 4x4 0x14 1x20}
      - {series: 'leasehold_limit_reached_total{job="node", limit="claims_max"}', values: 4x4 0x14 1x20}
    alert_rule_test:
      - {alertname: LateWrite, eval_time: 10m}
      - {alertname: LimitReached, eval_time: 10m}
      - alertname: LateWrite
        eval_time: 20m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, prefix: jobs/}
            exp_annotations:
              summary: "The store has refused stale tokens for the prefix jobs/: 1 in 15 minutes."
              runbook: docs/alerts.md#latewrite
      - alertname: LimitReached
        eval_time: 20m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, job: node, limit: claims_max}
            exp_annotations:
              summary: "node has refused requests because of claims_max: 1 in 15 minutes."
              runbook: docs/alerts.md#limitreached
      - {alertname: LateWrite, eval_time: 36m}
      - {alertname: LimitReached, eval_time: 36m}

  - name: NearLimit fires once for a limit that all nodes report
    interval: 1m
    input_series:
      - {series: 'leasehold_limit_used{job="node", instance="host-1", limit="claims_max"}', values: 40x11 45x11}
      - {series: 'leasehold_limit_max{job="node", instance="host-1", limit="claims_max"}', values: 100x23}
      - {series: 'leasehold_limit_used{job="node", instance="host-2", limit="claims_max"}', values: 40x11 45x11}
      - {series: 'leasehold_limit_max{job="node", instance="host-2", limit="claims_max"}', values: 100x23}
    alert_rule_test:
      - {alertname: NearLimit, eval_time: 11m}
      - alertname: NearLimit
        eval_time: 23m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, job: node, limit: claims_max}
            exp_annotations:
              summary: 45% of claims_max is in use on node. One client gets at most 50%.
              runbook: docs/alerts.md#nearlimit

  - name: StoreManyResources fires in place of NearLimit for the marks of a store
    interval: 1m
    input_series:
      - {series: 'leasehold_limit_used{instance="host-1", limit="resources_max"}', values: 40x11 45x11}
      - {series: 'leasehold_limit_max{instance="host-1", limit="resources_max"}', values: 100x23}
    alert_rule_test:
      - {alertname: StoreManyResources, eval_time: 11m}
      - {alertname: NearLimit, eval_time: 23m}
      - alertname: StoreManyResources
        eval_time: 23m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, instance: host-1, limit: resources_max}
            exp_annotations:
              summary: The store host-1 uses 45% of resources_max. Delete unused data, or raise the limit before 50%.
              runbook: docs/alerts.md#storemanyresources

  - name: CertificateEnds fires in the last fifth, and names the end
    interval: 1m
    input_series:
      - {series: 'leasehold_certificate_remaining_lifetime_ratio{instance="host-1", file="server.pem"}', values: 0.21x11 0.19x11}
      - {series: 'leasehold_certificate_expiry_timestamp_seconds{instance="host-1", file="server.pem"}', values: 86400x23}
    alert_rule_test:
      - {alertname: CertificateEnds, eval_time: 11m}
      - alertname: CertificateEnds
        eval_time: 23m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, instance: host-1, file: server.pem}
            exp_annotations:
              summary: The certificate server.pem of host-1 expires at 1970-01-02 00:00:00 +0000 UTC.
              runbook: docs/alerts.md#certificateends

  - name: InvalidFile fires unless the file is corrected soon
    interval: 1m
    input_series:
      - {series: 'leasehold_file_invalid{instance="host-1", file="access.toml"}', values: 0 1 1 0 1x6}
    alert_rule_test:
      - {alertname: InvalidFile, eval_time: 2m}
      - alertname: InvalidFile
        eval_time: 10m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, instance: host-1, file: access.toml}
            exp_annotations:
              summary: host-1 cannot reload access.toml, or that certificate lacks its advertised host.
              runbook: docs/alerts.md#invalidfile

  - name: IssuerKeys fires unless the issuer returns soon
    interval: 1m
    input_series:
      - {series: 'leasehold_issuer_keys_failing{instance="host-1", issuer="corp"}', values: 0 1x9 0 1x16}
    alert_rule_test:
      - {alertname: IssuerKeys, eval_time: 10m}
      - alertname: IssuerKeys
        eval_time: 28m
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, instance: host-1, issuer: corp}
            exp_annotations:
              summary: host-1 cannot fetch the keys of the issuer corp.
              runbook: docs/alerts.md#issuerkeys
