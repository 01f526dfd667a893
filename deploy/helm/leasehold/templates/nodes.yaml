{{- define "leasehold.nodeSettings" -}}
{{- $host := printf "$(POD).%s.svc" .Release.Namespace -}}
name: $(POD)
data_dir: /data
client_listen: 0.0.0.0:7100
peer_listen: 0.0.0.0:7200
advertise_client_address: {{ $host }}:7100
advertise_peer_address: {{ $host }}:7200
metrics: {listen: "0.0.0.0:7400", tls: false}
peer_tls: {{ include "leasehold.tls" (list "peer" .Values.tls.peerSecret) }}
{{ include "leasehold.security" . }}
{{- end }}

{{- include "leasehold.check" . }}
{{- $name := include "leasehold.name" . }}
{{- $labels := include "leasehold.labels" (list . "node") }}
{{- $pod := list . "node" .Values.nodes (dict "server" .Values.tls.serverSecret "client" .Values.tls.clientSecret
  "peer" .Values.tls.peerSecret "access" .Values.accessSecret) }}
{{- /*
A service mesh must forward the peer port as plain TCP, because the nodes authenticate each connection. Linkerd reads this annotation.
Istio reads the port's appProtocol, or its name.
*/}}
{{- $opaque := dict "config.linkerd.io/opaque-ports" "7200" }}
{{- $defaults := set (include "leasehold.securityDefaults" . | fromYaml) "cluster_name" $name }}
{{- /* Without TLS between the nodes, any program at a dead member's address could become a member. */}}
{{- if and .Values.tls.peerSecret (not (dig "peer_tls" "plain_text" false .Values.nodes.settings)) }}
  {{- $_ := set $defaults "timing" (dict "replace_emptied_after" "1m") }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "leasehold.metadata" (list . "" "node") }}
  annotations: {leasehold/volume: {{ toJson .Values.nodes.volume | quote }}}
spec:
  replicas: {{ int .Values.nodes.replicas }}
  serviceName: {{ $name }}
  # A node is ready only with a quorum, so the pods must start in parallel.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { {{- $labels }}}
  template:
    metadata:
      labels: { {{- $labels }}}
      annotations: {{ merge dict .Values.nodes.podAnnotations $opaque | toJson }}
    spec:
      {{- include "leasehold.pod" $pod | nindent 6 }}
      containers:
        - args: [server]
          {{- include "leasehold.container" $pod | nindent 10 }}
            - {name: data, mountPath: /data}
          ports:
            - {name: client, containerPort: 7100}
            - {name: tcp-peer, containerPort: 7200}
            - {name: metrics, containerPort: 7400}
          {{- include "leasehold.probes" . | nindent 10 }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- include "leasehold.endpoints" . | nindent 12 }}
            {{- include "leasehold.credentials" . | nindent 12 }}
            {{- $own := include "leasehold.nodeSettings" . | fromYaml }}
            {{- include "leasehold.settings" (list "nodes.settings" $own (mergeOverwrite $defaults .Values.nodes.settings)) | indent 12 }}
  {{- include "leasehold.volume" .Values.nodes.volume | nindent 2 }}
---
apiVersion: v1
kind: Service
{{ include "leasehold.metadata" (list . "" "node") }}
spec:
  selector: { {{- $labels }}}
  ports:
    - {name: client, port: 7100}
{{- /*
Each node has a Service with a fixed IP address. Behind a headless Service, DNS caches would keep the addresses of old pods,
and leases would end while all pods restart. There are always five Services, so that `kubectl scale` works, too.
*/}}
{{- range until 5 }}
---
apiVersion: v1
kind: Service
{{ include "leasehold.metadata" (list $ (printf "-%d" .) "node") }}
  annotations: {{ toJson $opaque }}
spec:
  selector: {statefulset.kubernetes.io/pod-name: {{ $name }}-{{ . }}}
  publishNotReadyAddresses: true
  ports:
    - {name: client, port: 7100}
    - {name: tcp-peer, port: 7200, appProtocol: tcp}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "leasehold.metadata" (list . "" "node") }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { {{- $labels }}}
