# The tests of BackupOld. They cover days, so the interval of alerts.test.yml would make them slow.
# A series has one value an hour, and `_x3` means no value for three hours.
rule_files: [../../../deploy/monitoring/alerts.yml]
evaluation_interval: 1h

tests:
  - name: BackupOld is silent with daily backups, although each pod restarts or is replaced after its backup
    interval: 1h
    input_series:
      - {series: 'leasehold_last_backup_timestamp_seconds{job="leasehold-node", instance="host-1"}', values: 0x23 86400 0x22 172800 stale}
      - {series: 'leasehold_last_backup_timestamp_seconds{job="leasehold-node", instance="host-2"}', values: _x49 0x22 259200 0x23}
      - {series: 'leasehold_last_backup_timestamp_seconds{job="leasehold-node", instance="host-3"}', values: 0x96}
    alert_rule_test:
      - {alertname: BackupOld, eval_time: 71h}
      - {alertname: BackupOld, eval_time: 96h}

  - name: BackupOld gives a new store a day, and then fires until its first backup, also if the nodes have backups
    interval: 1h
    input_series:
      - {series: 'leasehold_last_backup_timestamp_seconds{job="leasehold-node", instance="host-1"}', values: 0+3600x150}
      - {series: 'leasehold_last_backup_timestamp_seconds{job="leasehold-store", instance="host-2"}', values: _x50 0x89 stale}
      - {series: 'leasehold_last_backup_timestamp_seconds{job="leasehold-store", instance="host-3"}', values: _x141 0x8 540000}
    alert_rule_test:
      - {alertname: BackupOld, eval_time: 75h}
      - &store
        alertname: BackupOld
        eval_time: 76h
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, job: leasehold-store}
            exp_annotations: {summary: The daily backup of leasehold-store is missing., runbook: docs/alerts.md#backupold}
      - {<<: *store, eval_time: 149h}
      - {alertname: BackupOld, eval_time: 150h}

  - name: BackupOld fires after two missed backups, but not for a cluster that was removed
    interval: 1h
    input_series:
      - {series: 'leasehold_last_backup_timestamp_seconds{job="leasehold-node", cluster="a"}', values: 0x23 86400x60}
      - {series: 'leasehold_last_backup_timestamp_seconds{job="leasehold-node", cluster="b"}', values: 0x23 86400x40 stale}
    alert_rule_test:
      - {alertname: BackupOld, eval_time: 72h}
      - alertname: BackupOld
        eval_time: 77h
        exp_alerts:
          - exp_labels: {service: leasehold, severity: ticket, job: leasehold-node, cluster: a}
            exp_annotations: {summary: The daily backup of leasehold-node is missing., runbook: docs/alerts.md#backupold}
