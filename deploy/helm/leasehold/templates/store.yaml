{{- define "leasehold.storeSettings" -}}
listen: 0.0.0.0:7300
metrics: {listen: "0.0.0.0:7500", tls: false}
{{- if .Values.store.postgres.urlSecret }}
engine: postgres
postgres: {url: $(URL){{ if .Values.store.postgres.caSecret }}, ca: /etc/leasehold/postgres/ca.crt{{ end }}}
{{- else }}
engine: embedded
{{- end }}
data_dir: /data
{{ include "leasehold.security" . }}
{{- end }}

{{- include "leasehold.check" . }}
{{- if .Values.store.enabled }}
{{- $name := printf "%s-store" (include "leasehold.name" .) }}
{{- $labels := include "leasehold.labels" (list . "store") }}
{{- $postgres := .Values.store.postgres.urlSecret }}
{{- $pod := list . "store" .Values.store (dict "server" .Values.tls.serverSecret "client" (.Values.tls.storeSecret | default .Values.tls.clientSecret)
  "postgres" .Values.store.postgres.caSecret "access" .Values.accessSecret) }}
apiVersion: apps/v1
kind: {{ if $postgres }}Deployment{{ else }}StatefulSet{{ end }}
{{ include "leasehold.metadata" (list . "-store" "store") }}
{{- if not $postgres }}
  annotations: {leasehold/volume: {{ toJson .Values.store.volume | quote }}}
{{- end }}
spec:
  replicas: {{ int .Values.store.replicas }}
  selector:
    matchLabels: { {{- $labels }}}
  template:
    metadata:
      labels: { {{- $labels }}}
      annotations: {{ toJson .Values.store.podAnnotations }}
    spec:
      {{- include "leasehold.pod" $pod | nindent 6 }}
        {{- if $postgres }}
        # The store saves the keys of issuers here, so that its process can restart during an outage of the issuer.
        - {name: data, emptyDir: {}}
        {{- end }}
      containers:
        - args: [store]
          {{- include "leasehold.container" $pod | nindent 10 }}
            - {name: data, mountPath: /data}
          ports:
            - {name: client, containerPort: 7300}
            - {name: metrics, containerPort: 7500}
          {{- include "leasehold.probes" . | nindent 10 }}
          env:
            {{- with $postgres }}
            - {name: URL, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: url}}}
            {{- end }}
            {{- include "leasehold.endpoints" . | nindent 12 }}
            {{- include "leasehold.credentials" . | nindent 12 }}
            {{- $own := include "leasehold.storeSettings" . | fromYaml }}
            {{- $defaults := include "leasehold.securityDefaults" . | fromYaml }}
            {{- include "leasehold.settings" (list "store.settings" $own (mergeOverwrite $defaults .Values.store.settings)) | indent 12 }}
  {{- if not $postgres }}
  serviceName: {{ $name }}
  # With this policy, an upgrade also replaces a pod that cannot start.
  podManagementPolicy: Parallel
  {{- include "leasehold.volume" .Values.store.volume | nindent 2 }}
  {{- end }}
---
apiVersion: v1
kind: Service
{{ include "leasehold.metadata" (list . "-store" "store") }}
spec:
  {{- if $postgres }}
  selector: { {{- $labels }}}
  {{- else }}
  # Select only the first pod, because a second one from `kubectl scale` would have its own, empty volume.
  selector: {statefulset.kubernetes.io/pod-name: {{ $name }}-0}
  publishNotReadyAddresses: true
  {{- end }}
  ports:
    - {name: client, port: 7300}
{{- if $postgres }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "leasehold.metadata" (list . "-store" "store") }}
spec:
  maxUnavailable: 1
  # While the database is down, the stores must not block the drain of a machine.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: { {{- $labels }}}
{{- end }}
{{- end }}
