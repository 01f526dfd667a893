{{/* A Certificate of cert-manager. Takes the context, the name suffix, the Secret, the suffix of the Issuer, and more fields. */}}
{{- define "leasehold.certificate" }}
{{- $ := first . }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "leasehold.metadata" (list $ (print "-" (index . 1))) }}
spec:
  secretName: {{ index . 2 | quote }}
  issuerRef: {kind: Issuer, name: {{ include "leasehold.name" $ }}-{{ index . 3 }}}
  {{- /* A CA keeps its key when it is renewed, because a new key would invalidate all its certificates at once. */}}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: {{ hasKey (last .) "isCA" | ternary "Never" "Always" }}}
  {{- last . | toYaml | nindent 2 }}
{{- end }}

{{- include "leasehold.check" . }}
{{- if .Values.certManager }}
{{- $name := include "leasehold.name" . }}{{ $tls := .Values.tls }}
apiVersion: cert-manager.io/v1
kind: Issuer
{{ include "leasehold.metadata" (list . "-self-signed") }}
spec: {selfSigned: {}}
{{- /* The peers have their own CA, because the peer port accepts every certificate of its CA. */}}
{{- range list "ca" "peer-ca" }}
{{- $fields := dict "isCA" true "commonName" (print "leasehold " .) "duration" "87600h" }}
{{- include "leasehold.certificate" (list $ . (print $name "-" .) "self-signed" $fields) }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
{{ include "leasehold.metadata" (list $ (print "-" .)) }}
spec: {ca: {secretName: {{ $name }}-{{ . }}}}
{{- end }}

{{- $hosts := list }}
{{- range list "" "-store" "-0" "-1" "-2" "-3" "-4" }}
  {{- $service := print $name . }}{{ $host := printf "%s.%s.svc" $service $.Release.Namespace }}
  {{- $hosts = concat $hosts (list $service $host (print $host ".cluster.local")) }}
{{- end }}
{{- $fields := dict "commonName" "server" "dnsNames" $hosts "usages" (list "digital signature" "server auth") }}
{{- include "leasehold.certificate" (list . "server" $tls.serverSecret "ca" $fields) }}
{{- $fields = dict "commonName" "peer" "dnsNames" $hosts "usages" (list "digital signature" "server auth" "client auth") }}
{{- include "leasehold.certificate" (list . "peer" $tls.peerSecret "peer-ca" $fields) }}

{{- /* A client has no DNS name, because that name would become its principal. */}}
{{- $clients := dict "operator" $tls.clientSecret "backup" $tls.backupSecret }}
{{- if .Values.store.enabled }}{{ $_ := set $clients "store" $tls.storeSecret }}{{ end }}
{{- range $client, $_ := .Values.applications }}{{ $_ := set $clients $client (print $name "-" $client) }}{{ end }}
{{- range $client, $secret := $clients }}
{{- $fields := dict "commonName" $client "usages" (list "digital signature" "client auth") }}
{{- include "leasehold.certificate" (list $ $client $secret "ca" $fields) }}
{{- end }}
{{- end }}
