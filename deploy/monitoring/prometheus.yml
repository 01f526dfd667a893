# An example Prometheus config for the cluster of docs/operating.md. Each server needs `listen` in its section [metrics].
global:
  # The rules need an interval of 30 s or less.
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

# Keep the names of the jobs, because the rules use them to find servers that have never answered.
# The label `cluster` keeps several clusters apart. With only one cluster, you can leave it out.
#
# For servers with `tls = true` in [metrics], add this to their job:
#
#   scheme: https
#   tls_config: {ca_file: /etc/prometheus/leasehold-ca.pem}
#
# That file is a copy of ca.pem. Do not add Prometheus to the group leasehold, because this group can read the servers' keys.
scrape_configs:
  - job_name: leasehold-node
    static_configs:
      - targets: ["10.0.0.1:7400", "10.0.0.2:7400", "10.0.0.3:7400"]
        labels: {cluster: prod}
  # Delete this job if you have no store.
  - job_name: leasehold-store
    static_configs:
      - targets: ["10.0.0.9:7500"]
        labels: {cluster: prod}
