{{- /* This Job is not a hook, because `helm install --wait` runs hooks only after the nodes are ready. */}}
{{- include "leasehold.check" . }}
{{- if and .Values.init .Release.IsInstall }}
{{- $values := dict "resources" .Values.nodes.resources "podSpec" (omit .Values.nodes.podSpec "affinity" "topologySpreadConstraints" "terminationGracePeriodSeconds") }}
{{- $pod := list . "init" $values (dict "client" .Values.tls.clientSecret) }}
{{- /* The result is empty in `helm template`. */}}
{{- $isHelm := lookup "v1" "PersistentVolumeClaim" .Release.Namespace "" | empty | not }}
{{- /* The name changes with the pod spec, because a Job is immutable. With Helm it is random, because the hook outlives a release. */}}
{{- $inputs := list (include "leasehold.pod" $pod) (include "leasehold.container" $pod) .Values.nodes.podAnnotations .Values.gracePeriod .Values.store.enabled .Chart.Version }}
{{- $ending := ternary uuidv4 (toJson $inputs) $isHelm | sha256sum | trunc 6 | printf "-init-%s" }}
{{- $name := print (include "leasehold.name" .) $ending }}
# WARNING: this Job creates a new cluster if all volumes are empty. After a loss of all volumes, that cluster grants leases
# that clients still hold, unless you set gracePeriod. Remove init=true as soon as the nodes are ready.
apiVersion: batch/v1
kind: Job
{{ include "leasehold.metadata" (list . $ending "init") }}
spec:
  # No retries and a short deadline, because a late attempt could run after a loss of all volumes.
  backoffLimit: 0
  activeDeadlineSeconds: 900
  template:
    metadata:
      labels: { {{- include "leasehold.labels" (list . "init") }}}
      annotations: {{ toJson .Values.nodes.podAnnotations }}
    spec:
      restartPolicy: Never
      # The pod of a deleted Job must not initialise the nodes of the next install.
      terminationGracePeriodSeconds: 0
      {{- include "leasehold.pod" $pod | nindent 6 }}
      containers:
        - args: [cluster, init, --timeout=10m, {{ with .Values.gracePeriod }}--grace-period={{ . }}, {{ end }}$(NODES)]
          {{- include "leasehold.container" $pod | nindent 10 }}
          envFrom:
            - configMapRef: {name: {{ $name }}}
            - configMapRef: {name: {{ $name }}-disabled, optional: true}
          env:
            {{- if .Values.store.enabled }}
            # The command binds an empty store. Without a grace period, it does not create a cluster if the store has seen a
            # token.
            - {name: LEASEHOLD_STORE, value: {{ include "leasehold.storeAddress" . | quote }}}
            {{- end }}
            {{- include "leasehold.credentials" . | nindent 12 }}
---
apiVersion: v1
kind: ConfigMap
{{ include "leasehold.metadata" (list . $ending "init") }}
data:
  NODES: {{ include "leasehold.addresses" (list . .Values.nodes.replicas) | quote }}
{{- if $isHelm }}
---
# `helm rollback` to the first revision creates the Job again. With this hook, the Job only prints its help.
apiVersion: v1
kind: ConfigMap
{{ include "leasehold.metadata" (list . (print $ending "-disabled") "init") }}
  annotations: {helm.sh/hook: pre-rollback}
data:
  NODES: --help
{{- end }}
{{- end }}
