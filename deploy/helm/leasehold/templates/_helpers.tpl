{{/* The name of the nodes' StatefulSet. All other names begin with it. */}}
{{- define "leasehold.name" -}}
{{ .Release.Name }}{{ if not (contains "leasehold" .Release.Name) }}-leasehold{{ end }}
{{- end }}

{{/* The client addresses of the first N nodes, comma-separated. Takes the context and N. */}}
{{- define "leasehold.addresses" -}}
{{- $ := first . }}
{{- range until (int (last .)) }}{{ if . }},{{ end }}{{ include "leasehold.name" $ }}-{{ . }}.{{ $.Release.Namespace }}.svc:7100{{ end }}
{{- end }}

{{/* The address of the stores' Service. */}}
{{- define "leasehold.storeAddress" -}}
{{ include "leasehold.name" . }}-store.{{ .Release.Namespace }}.svc:7300
{{- end }}

{{/* The prefix of a command that runs in the first node. */}}
{{- define "leasehold.exec" -}}
kubectl exec -n {{ .Release.Namespace }} {{ include "leasehold.name" . }}-0 -- leasehold
{{- end }}

{{/* Labels for one line of YAML. Takes the context, and optionally a component. */}}
{{- define "leasehold.labels" -}}
app.kubernetes.io/name: leasehold, app.kubernetes.io/instance: {{ quote (first .).Release.Name }}
{{- range rest . }}, app.kubernetes.io/component: {{ . }}{{ end }}
{{- end }}

{{/* Takes the context, the name suffix, and optionally a component. */}}
{{- define "leasehold.metadata" -}}
{{- $ := first . -}}
metadata:
  name: {{ include "leasehold.name" $ }}{{ index . 1 }}
  namespace: {{ quote $.Release.Namespace }}
  labels: { {{- include "leasehold.labels" (prepend (slice . 2) $) }}}
{{- end }}

{{/* "true" for a pod that fetches the keys of the API server: one with the access file. Takes the same list as "leasehold.pod". */}}
{{- define "leasehold.fetchesKeys" -}}
{{ if and (first .).Values.teams.enabled (hasKey (last .) "access") }}true{{ end }}
{{- end }}

{{/* The fields of a pod besides its container. Takes the context, a component, its values, and its Secrets by directory. */}}
{{- define "leasehold.pod" -}}
{{- $ := first . }}
{{- $spec := dict "enableServiceLinks" false "automountServiceAccountToken" false "securityContext" $.Values.podSecurityContext }}
{{- $pullSecrets := list }}
{{- range $.Values.image.pullSecrets }}{{ $pullSecrets = append $pullSecrets (dict "name" .) }}{{ end }}
{{- with $pullSecrets }}{{ $_ := set $spec "imagePullSecrets" . }}{{ end }}
{{- $fetchesKeys := include "leasehold.fetchesKeys" . }}
{{- if $fetchesKeys }}{{ $_ := set $spec "serviceAccountName" (print (include "leasehold.name" $) "-server") }}{{ end }}
{{- if has (index . 1) (list "node" "store") }}
  {{- $selector := dict "matchLabels" (printf "labels: {%s}" (include "leasehold.labels" (slice . 0 2)) | fromYaml).labels }}
  {{- $terms := list }}
  {{- range $key, $weight := dict "kubernetes.io/hostname" 100 "topology.kubernetes.io/zone" 50 }}
    {{- $terms = append $terms (dict "weight" $weight "podAffinityTerm" (dict "topologyKey" $key "labelSelector" $selector)) }}
  {{- end }}
  {{- $_ := set $spec "affinity" (dict "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" $terms)) }}
{{- end }}
{{- range $key, $value := (index . 2).podSpec }}{{ $_ := set $spec $key $value }}{{ end }}
{{- toYaml $spec }}
{{- /* Only these keys are mounted, because a Secret can have more. That of a database's CA often has the CA's private key. */}}
{{- $keys := dict "access" (list "access.toml") "ca" (list "ca.crt") "postgres" (list "ca.crt") }}
{{- /* This file exists even without an OIDC issuer, because a new mount would restart the servers. */}}
{{- if and $fetchesKeys (include "leasehold.writesRules" $) }}{{ $_ := set $keys "access" (list "access.toml" "oidc-ca.crt") }}{{ end }}
volumes:
{{- range $folder, $secret := last . }}{{ if $secret }}
  {{- $items := list }}
  {{- range get $keys $folder | default (list "ca.crt" "tls.crt" "tls.key") }}{{ $items = append $items (dict "key" . "path" .) }}{{ end }}
  - {name: {{ $folder }}, secret: {secretName: {{ quote $secret }}, items: {{ toJson $items }}, defaultMode: 288}} # 0440
{{- end }}{{ end }}
{{- if $fetchesKeys }}
  - name: kubernetes
    projected:
      defaultMode: 288
      sources:
        - serviceAccountToken: {path: token}
        - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
{{- end }}
{{- end }}

{{/*
The fields that all containers have. Takes the same list as "leasehold.pod". The last field is the list of mounts.
No mount has a subPath, because Kubernetes would not update its files.
*/}}
{{- define "leasehold.container" -}}
{{- $ := first . -}}
name: {{ index . 1 }}
image: {{ printf "%s:%s" $.Values.image.repository $.Values.image.tag | quote }}
imagePullPolicy: {{ $.Values.image.pullPolicy }}
resources: {{ toJson (index . 2).resources }}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
terminationMessagePolicy: FallbackToLogsOnError
volumeMounts:
{{- range $folder, $secret := last . }}{{ if $secret }}
  - {name: {{ $folder }}, mountPath: /etc/leasehold/{{ $folder }}, readOnly: true}
{{- end }}{{ end }}
{{- if include "leasehold.fetchesKeys" . }}
  - {name: kubernetes, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
{{- end }}
{{- end }}

{{/* The probes of a node or a store. They use HTTP, because the gRPC probes of Kubernetes cannot use TLS. */}}
{{- define "leasehold.probes" -}}
startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 1800}
livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 5}
readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 5}
{{- end }}

{{/*
The variables with which the CLI and the store find the servers. They list only three nodes, because otherwise scaling would
restart all pods.
*/}}
{{- define "leasehold.endpoints" -}}
- {name: LEASEHOLD_ENDPOINTS, value: {{ include "leasehold.addresses" (list . 3) | quote }}}
{{- if .Values.store.enabled }}
- {name: LEASEHOLD_STORE, value: {{ include "leasehold.storeAddress" . | quote }}}
{{- end }}
{{- end }}

{{/* The variables with the pod's client certificate. */}}
{{- define "leasehold.credentials" -}}
{{- if .Values.tls.clientSecret -}}
- {name: LEASEHOLD_CA, value: /etc/leasehold/client/ca.crt}
- {name: LEASEHOLD_CERT, value: /etc/leasehold/client/tls.crt}
- {name: LEASEHOLD_KEY, value: /etc/leasehold/client/tls.key}
{{- end }}
{{- end }}

{{/* A section [tls] or [peer_tls]. Takes the directory and its Secret. */}}
{{- define "leasehold.tls" -}}
{{- if last . -}}
{certificate: /etc/leasehold/{{ first . }}/tls.crt, key: /etc/leasehold/{{ first . }}/tls.key, ca: /etc/leasehold/{{ first . }}/ca.crt}
{{- else -}}
{plain_text: true}
{{- end }}
{{- end }}

{{/* The settings that nodes and stores share. */}}
{{- define "leasehold.security" -}}
tls: {{ include "leasehold.tls" (list "server" .Values.tls.serverSecret) }}
{{ if .Values.accessSecret }}access: /etc/leasehold/access/access.toml{{ end }}
{{- end }}

{{/* The defaults that nodes and stores share. A client with a token has no certificate. */}}
{{- define "leasehold.securityDefaults" -}}
{{ if .Values.teams.enabled }}tls: {require_client_certificate: false}{{ end }}
{{- end }}

{{/* "true" if the chart writes the access file. */}}
{{- define "leasehold.writesRules" -}}
{{ if and .Values.secure (eq .Values.accessSecret (print (include "leasehold.name" .) "-rules")) }}true{{ end }}
{{- end }}

{{/* The audience of the tokens of service accounts. It names the release, so that no other service accepts these tokens. */}}
{{- define "leasehold.audience" -}}
{{ include "leasehold.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* Turns nested settings into variables. Takes their path in the values, the chart's settings, and the user's. */}}
{{- define "leasehold.settings" -}}
{{- $path := index . 0 }}{{ $own := index . 1 }}{{ $users := index . 2 }}
{{- range $key := concat (keys $own) (keys $users) | uniq | sortAlpha }}
  {{- $name := printf "%s.%s" $path $key }}
  {{- $value := ternary (get $own $key) (get $users $key) (hasKey $own $key) }}
  {{- if not (regexMatch "^[a-z]+(_[a-z]+)*$" $key) }}
    {{- fail (printf "\n\n%s is not a key of the config. Write it as in the config file, in lower case with underscores." $name) }}
  {{- else if kindIs "map" $value }}
    {{- $section := get $users $key | default dict }}
    {{- if not (kindIs "map" $section) }}{{ fail (printf "\n\n%s is %v, but must be a section. Set one of its keys: %s.KEY=VALUE" $name $section $name) }}{{ end }}
    {{- include "leasehold.settings" (list $name (get $own $key | default dict) $section) }}
  {{- else if and (hasKey $own $key) (hasKey $users $key) }}
    {{- fail (printf "\n\n%s cannot be changed, because the chart sets it to %v. Remove it from your values." $name $value) }}
  {{- else if not (kindIs "invalid" $value) }}
    {{- /* Use JSON to keep all digits of a large number. Helm would print 1e+06. */}}
- name: LEASEHOLD__{{ slice (splitList "." $name) 2 | join "__" | upper }}
  value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The volume of a StatefulSet. Kubernetes keeps it after scaling down and after `helm uninstall`. */}}
{{- define "leasehold.volume" -}}
volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: {{ quote .size }}}}
      {{- with .storageClass }}
      storageClassName: {{ quote . }}
      {{- end }}
{{- end }}

{{/*
"true" if the web UI needs a certificate of its own. It may then listen only on loopback. `teams.enabled` alone keeps it so,
because the operator has no token.
*/}}
{{- define "leasehold.uiIsPrivate" -}}
{{ if and .Values.tls.serverSecret (dig "tls" "require_client_certificate" true .Values.nodes.settings) (not .Values.teams.oidc.url) }}true{{ end }}
{{- end }}
