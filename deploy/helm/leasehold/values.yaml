# The values of the chart, with their defaults. An unknown key is an error. docs/kubernetes.md is the guide.

# true: a Job initialises a new cluster. It applies only in `helm install`. Never keep it in a values file, because after a loss
# of all volumes the new cluster would grant leases that clients still hold. false: you initialise or restore the cluster
# yourself.
init:
# With `init`, after a loss of all volumes: the new cluster grants nothing for this long, such as "2m". Use the longest ttl
# of any client plus its lock-delay.
gracePeriod: ""

# You must choose between `secure` and `plainText`, or set all your own Secrets in `tls`.

# Switches on TLS and access rules. The pods then need the Secrets NAME-server, NAME-peer, NAME-operator,
# NAME-backup and NAME-store, where NAME is the name of the nodes' StatefulSet. `leasehold certs --secrets NAME` prints them.
secure: false
# With `secure`: the prefixes that each application may use, such as {reports: [jobs/]}. The application's certificate has
# the common name `reports`, and is in the Secret NAME-reports.
applications: {}
# With `secure`: cert-manager creates two CAs, and issues all certificates.
certManager: false

# With `secure`: one cluster for many teams, as in docs/teams.md.
teams:
  # The servers accept the tokens of service accounts whose audience is NAME.NAMESPACE.svc. A change restarts the servers.
  # With your own `accessSecret`, that file needs the issuer with keys = "kubernetes", and its rule.
  enabled: false
  # What the service accounts of a namespace may use. Keep the prefixes of `applications` outside of it, because otherwise
  # a namespace with a matching name shares them.
  prefix: "apps/{namespace}/"
  # An OIDC issuer for people. The web UI then has a Service and no certificate, and each viewer enters a token.
  oidc:
    # The issuer's URL, as in the claim `iss`.
    url: ""
    # The claim `aud` of its tokens, which is usually the client id.
    audience: ""
    # The CA of its certificate: --set-file teams.oidc.ca=FILE. Empty: the public CAs.
    ca: ""
    groupsClaim: groups
    # The group that may use the prefix of a namespace, such as "team-{namespace}".
    teamGroup: ""
    # The group that has all permissions.
    operatorGroup: ""
# With `secure`: the bytes that a prefix may have in the store, such as {"apps/{namespace}/": 500MiB, apps/billing/: 10GiB}.
quotas: {}

# Allows ports without TLS, which serve every pod that can connect. Without access rules, each of these pods is an admin, and
# the web UI asks for no key. `plain_text: true` in the settings of nodes or stores also needs this value.
plainText: false

image:
  repository: leasehold
  tag: local
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

nodes:
  # 3 or 5. A change also needs `leasehold cluster add` or `remove`.
  replicas: 3
  volume:
    size: 4Gi
    # Empty: the default class.
    storageClass: ""
  # Keys of config/leasehold.toml, such as {timing: {heartbeat: 100ms}, monitored_prefixes: [jobs/]}. The section `cluster`
  # applies only to a new cluster.
  settings: {}
  # Do not set a CPU limit, because throttling pauses the leader.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  podAnnotations: {}
  # More fields of the pod, such as nodeSelector, tolerations and priorityClassName. By default, the nodes prefer different
  # machines and zones. An `affinity` here replaces that.
  podSpec: {}

store:
  enabled: true
  # More than one replica requires PostgreSQL.
  replicas: 1
  # With `urlSecret`, the data is in PostgreSQL, and the store has no volume.
  postgres:
    # A Secret with the key `url`.
    urlSecret: ""
    # A Secret with the key `ca.crt`, the CA of the database's certificate.
    caSecret: ""
  volume:
    size: 10Gi
    storageClass: ""
  # Keys of config/store.toml.
  settings: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  podAnnotations: {}
  podSpec: {}

ui:
  enabled: true
  # Host names that browsers use for the web UI, such as the host of your Ingress.
  hosts: []
  resources:
    requests: {cpu: 10m, memory: 32Mi}
  podAnnotations: {}
  podSpec: {}

# A CronJob that backs up the cluster and the embedded store. Like all Jobs, it uses nodes.podAnnotations, and nodes.podSpec without the affinity.
backup:
  # The name of your PersistentVolumeClaim for the files, one for each release. Empty: no backups.
  existingClaim: ""
  schedule: "0 3 * * *"
  # The number of backups to keep, for the cluster and for the store.
  keep: 7
  resources:
    requests: {cpu: 10m, memory: 32Mi}

# The next two values name your own Secrets. With `secure`, each one replaces a default. Without it, each one switches on
# only its own protection. Pods mount only the keys of a Secret that this file names.

# Secrets with the keys `tls.crt`, `tls.key` and `ca.crt`, as cert-manager writes them.
tls:
  # For the ports that clients connect to. Needs `clientSecret`.
  serverSecret: ""
  # For `kubectl exec POD -- leasehold`, the init Job and the web UI. This client needs `admin` and `inspect`.
  # The rules of `secure` expect the common name `operator`.
  clientSecret: ""
  # For the CronJob. This client needs `backup`. The rules of `secure` expect the common name `backup`.
  # Without access rules, the default is `clientSecret`.
  backupSecret: ""
  # For the store's calls to the nodes. This client needs `store`. The rules of `secure` expect the common name `store`.
  # Without access rules, the default is `clientSecret`.
  storeSecret: ""
  # For the peer port. Use a dedicated CA.
  peerSecret: ""

# A Secret with the key `access.toml`, which contains all access rules. It replaces `applications`, `quotas`, `teams.prefix`
# and `teams.oidc`.
accessSecret: ""

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# Only the nodes may reach the peer port, 7200. Many network plugins ignore a NetworkPolicy.
networkPolicy:
  enabled: true
  # Who may reach the other ports, as in `from` of a NetworkPolicy. Include Prometheus. Empty: everybody, but the metrics
  # ports have no authentication, and are then open only with `monitoring.enabled` or `plainText`.
  clients: []

# For the Prometheus Operator.
monitoring:
  # Creates a PodMonitor.
  enabled: false
  # Creates a PrometheusRule: --set-file monitoring.rules=deploy/monitoring/alerts.yml. One is enough for all releases.
  rules: ""
  # The labels by which your Prometheus selects the PodMonitor and the PrometheusRule.
  labels: {}
